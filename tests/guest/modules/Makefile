obj-m := link_ports.o slow_card.o no_handlers.o plain_nvme.o max_payload.o own_power.o reset_delay.o
obj-m += self_reset.o slot_guard.o tenstorrent.o slow_nvme.o while_asleep.o
# Before Linux 5.18 the kernel is compiled as C89, which has no declarations in for loops.
ccflags-y := -std=gnu11
