obj-m := link_ports.o slow_card.o no_handlers.o plain_nvme.o
