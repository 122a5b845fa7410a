"""One `aio.Client` in event loops that follow each other."""

from programs import run


def test_loops_end_quietly_with_an_open_shared_stream(client, name):
    program = """
shared, sys.stderr = evenkeel.aio.Client(timeout=60), sys.stdout

# On a busy machine, grpcio may still end a cancelled operation after its loop has closed.
__import__("logging").getLogger("asyncio").addFilter(lambda record: "PollerCompletionQueue" not in record.getMessage())

async def main(is_first):
    await asyncio.gather(*(shared.increment(name) for _ in range(50)))
    assert has_stream(shared._gateways.streams() if is_first else shared._gateways.blocking.streams)

for number in range(3):
    asyncio.run(main(number == 0))
asyncio.run(shared.close())
__import__("gc").collect()
# Python warns of every fork in a process with threads.
__import__("warnings").filterwarnings("ignore", "This process .* is multi-threaded")
in_child(lambda: client.increment(name))
"""
    assert run(program, name) == "" and client.get(name).value == b"151"


def test_loops_that_are_closed_by_hand_leave_nothing_behind(client, name):
    program = """
shared = evenkeel.aio.Client(timeout=60)

def call_in_new_loops(count):
    for _ in range(count):
        loop = asyncio.new_event_loop()
        loop.run_until_complete(shared.increment(name))
        loop.run_until_complete(shared.page(name))
        tasks = asyncio.all_tasks(loop)
        loop.close()
    return len(tasks), len(os.listdir("/dev/fd"))

_, before = call_in_new_loops(3)
tasks, after = call_in_new_loops(50)
assert tasks == 0 and after < before + 10, (tasks, before, after)
"""
    run(program, name)
    assert client.get(name).value == b"53"
