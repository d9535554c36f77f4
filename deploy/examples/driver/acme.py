"""The error handling of a driver, with a bug."""


class Driver:
    """Stops its queues for an error or a reset, and starts them afterwards."""

    def __init__(self) -> None:
        self.has_queues = True

    def error_detected(self, state: str) -> str:
        """Stop all I/O. The state is `normal`, `frozen` or `perm_failure`."""
        if state == "perm_failure":
            self.free_queues()  # The bug: they are freed already if an earlier call has reported the error.
            return "disconnect"
        self.reset_prepare()
        return "need_reset"

    def slot_reset(self) -> str:
        """Set the card up again."""
        self.has_queues = True
        return "recovered"

    def reset_prepare(self) -> None:
        """Get ready for a reset."""
        if self.has_queues:
            self.free_queues()

    def reset_done(self) -> None:
        """Set the card up again after a reset that a user has requested."""
        self.has_queues = True

    def free_queues(self) -> None:
        """Free the queues, which is allowed only once."""
        if not self.has_queues:
            raise RuntimeError("double free of the queues")
        self.has_queues = False
