"""The Docker commands of a page, as a reader types them."""

from tests.docs.blocks import RACES_PAGE, Command, read_blocks

# A person takes longer to type the next command than the services take to recover a device.
# An earlier release may log device.kept for the previous recovery, so look after the link has gone down.
RECOVERED = "until {compose} logs hotplug | grep -A 99 link.down | grep device.kept; do sleep 1; done"
# The restarted coordinator finishes the last recovery. If it is stopped first, the next tour's error joins that one.
RESUMED = Command("until docker-compose logs coordinator | grep 'recovery.closed.*03:00.0.*kept'; do sleep 1; done", "")


def docker_commands(page):
    needs = {"Docker", None} if page == RACES_PAGE else {"Docker"}  # its first block puts the others into containers
    return [command for block in read_blocks(page) if block.needs in needs for command in block.commands]


def as_typed(page, shell):
    """Return the page's commands, with the shell's port and a reader's pauses."""
    commands = []
    for typed, shown in docker_commands(page):
        if typed.endswith("run --rm holdfast logs"):
            commands.append(Command(RECOVERED.format(compose=typed.split()[0]), ""))
        commands.append(Command(typed.replace(":4222", f":{shell.environment['HOLDFAST_PORT']}"), shown))
        if typed.endswith("docker-compose start coordinator"):
            commands.append(RESUMED)
    return commands
