"""Keeps everything below `config/` in memory, and prints it whenever it changes."""

import evenkeel


def settings(config: evenkeel.Mirror) -> dict[bytes, bytes]:
    return {key.removeprefix(b"config/"): record.value for key, record in config.snapshot().items()}


def main() -> None:
    with evenkeel.Client().mirror("config/") as config:
        shown = None

        def has_changed(config: evenkeel.Mirror) -> bool:
            return settings(config) != shown

        while config.wait_for(has_changed):
            shown = settings(config)
            print(shown, flush=True)


if __name__ == "__main__":
    main()
