"""The fabric guards /sys/power/state only if it can still answer when that file is opened."""

import errno

import pytest

from holdfast.services.fabric.linux.protect import suspend


@pytest.mark.parametrize(
    ("cgroups", "is_guarded"),
    [
        ("0::/system.slice/system-holdfast.slice/holdfast@fabric.service\n", True),
        ("0::/\n", True),
        ("0::/user.slice/user-1000.slice/session-3.scope\n", False),
        ("1:net_cls:/\n0::/user.slice/user-0.slice/user@0.service/app.slice/tmux.scope\n", False),
    ],
    ids=["service", "container", "terminal", "tmux"],
)
async def test_fabric_in_a_login_session_holds_no_suspend_back(tmp_path, monkeypatch, cgroups, is_guarded):
    for name, text in (("sys/power/state", "freeze mem\n"), ("proc/self/cgroup", cgroups)):
        (tmp_path / name).parent.mkdir(parents=True)
        (tmp_path / name).write_text(text)
    guarded = []

    def intercept_opens(file):  # fanotify needs root
        guarded.append(file)
        raise OSError(errno.EPERM, "Operation not permitted")

    monkeypatch.setattr(suspend, "_intercept_opens", intercept_opens)
    await suspend.watch_suspends(tmp_path, pytest.fail)
    assert bool(guarded) == is_guarded
