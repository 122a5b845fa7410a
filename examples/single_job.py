"""Start this on several machines. One of them does the job's steps, and another continues if it dies."""

import evenkeel

STEPS = 20


def main() -> None:
    with evenkeel.Client().lock("report") as lock:
        progress = lock.get("report/steps-done")
        for step in range(int(progress.value) if progress else 0, STEPS):
            print(f"step {step}", flush=True)
            # Raises `Fenced` if this process was paused for so long that another has taken over.
            lock.put("report/steps-done", str(step + 1))


if __name__ == "__main__":
    main()
