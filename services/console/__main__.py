"""Entry point of the `holdfast` command (`python -m holdfast.services.console`)."""

import atexit
import gc
import sys

_EXIT_CODE_SIGINT = 130  # 128 + SIGINT, as a shell reports it


def main() -> None:
    """Import and run the command line. The import is slow, so Ctrl-C during it is handled too."""
    gc.disable()  # imports create many objects and little garbage; `app` enables it again before the command runs
    atexit.register(gc.freeze)  # skips the interpreter's final collection
    try:
        from holdfast.services.console.app import app  # noqa: PLC0415
        from holdfast.services.console.error_handling import run_with_error_handling  # noqa: PLC0415
    except KeyboardInterrupt:
        sys.exit(_EXIT_CODE_SIGINT)
    run_with_error_handling(lambda: app(prog_name="holdfast"))  # the same name under `python -m`


if __name__ == "__main__":
    main()
