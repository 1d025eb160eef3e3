"""Tests forks, threads, signals, the exit of the interpreter, and memory."""

import signal
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
from support import LIMIT_S

from cluster import DIRECT
from sandbox import until

# Far below the timeouts and TTLs that a program would otherwise wait for.
PROMPT_S = 10
WSGI_APPLICATION = f"""
import os
import mokv

kv = mokv.Client(decode=True, timeout={LIMIT_S})
flags = kv.cache("flags/")

def application(environ, start_response):
    start_response("200 OK", [])
    return [f"{{os.getpid()}} {{kv.add('requests')}} {{flags['flags/colour']}}".encode()]
"""


def test_threads_share_a_client(kv):
    with ThreadPoolExecutor(16) as pool:
        assert sorted(pool.map(lambda _: kv.add("n"), range(800))) == list(range(1, 801))


def test_preloaded_workers_of_gunicorn_use_the_client_and_the_cache(kv, server):
    box, address = server.box, server.box.address()
    kv.set("flags/colour", "red")
    box.write("application.py", WSGI_APPLICATION)
    command = [sys.executable, "-m", "gunicorn", "--preload", "--workers=2", "--max-requests=3", f"--bind={address}"]
    box.start("gunicorn", [*command, "application"], **server.variables)
    responses = []

    def colour():
        with DIRECT.open(f"http://{address}", timeout=LIMIT_S) as response:
            responses.append(response.read().decode().split())
        return responses[-1][2]

    try:
        assert box.until("gunicorn responds", colour) == "red"
        kv.set("flags/colour", "blue")
        box.until("four workers have served", lambda: colour() == "blue" and len({it[0] for it in responses}) >= 4)
    finally:
        box.terminate("gunicorn")
    assert [int(response[1]) for response in responses] == list(range(1, len(responses) + 1))


def test_children_that_are_forked_under_load_work_and_leave_the_parent_alone(kv, server):
    printed = server.output("""
        import asyncio, multiprocessing, threading

        def load():
            while True:
                kv.get("n")

        def child():
            assert lock.lost
            lock.release()
            try:
                next(events)
            except mokv.ClosedError:
                kv.add("n")
            asyncio.run(asynchronous.add("n"))
            kv.close()

        asynchronous = mokv.AsyncClient(timeout=60)
        asyncio.run(asynchronous.get("n"))
        threading.Thread(target=load, daemon=True).start()
        with kv.lock("job", ttl=60) as lock, kv.watch("n") as events:
            for _ in range(15):
                process = multiprocessing.get_context("fork").Process(target=child)
                process.start()
                process.join()
            print(bool(kv.txn([lock.fence])), [next(events).value for _ in range(30)][-1])
    """)
    assert printed == "True 30\n"


def test_a_client_starts_no_thread_before_its_first_request(server):
    assert server.output("import os; print(len(os.listdir('/proc/self/task')))") == "1\n"


@pytest.mark.parametrize("client", ["kv.lock('job', ttl=600).acquire()", "asyncio.run(wait())"])
def test_ctrl_c_interrupts_a_waiter_and_withdraws_it(kv, server, client):
    program = f"""
        import asyncio
        signal.signal(signal.SIGINT, signal.default_int_handler)
        async def wait():
            await mokv.AsyncClient(timeout=60).lock("job", ttl=600).acquire()
        {client}
    """
    with kv.lock("job"), server.python(program) as process:
        until("the program waits", lambda: kv.count("job/") == 2)
        process.send_signal(signal.SIGINT)
        assert "KeyboardInterrupt" in process.communicate(timeout=PROMPT_S)[1]
        until("the program has left the queue", lambda: kv.count("job/") == 1, LIMIT_S)


def test_an_interrupted_wait_for_a_watch_loses_no_event(kv, server):
    printed = server.output("""
        import sys

        def interrupt(frame, event, function):
            # A signal handler runs at this point if its signal arrives while the events are converted.
            if event == "c_return" and function.__name__ == "take":
                raise KeyboardInterrupt

        events = kv.watch("k")
        kv.set("k", "first")
        for _ in range(100):
            kv.get("k")
            try:
                sys.setprofile(interrupt)
                events.wait(0)
            except KeyboardInterrupt:
                pass
            sys.setprofile(None)
        kv.set("k", "second")
        print(next(events).value)
    """)
    assert printed == "first\n"


def test_the_interpreter_exits_with_everything_open_and_its_member_frozen(kv, server):
    program = """
        import asyncio, threading

        async def read():
            client = mokv.AsyncClient(timeout=60)
            while True:
                await asyncio.gather(*(client.get("k") for _ in range(20)))

        events, cache, lease, lock = kv.watch("k"), kv.cache("k"), kv.lease(), kv.lock("job")
        lock.acquire()
        for work in [lambda: next(events), kv.lock("job").acquire, lambda: asyncio.run(read())]:
            threading.Thread(target=work, daemon=True).start()
        print("open")
        input()
    """
    with server.python(program) as process:
        assert process.stdout.readline() == "open\n"
        with server.frozen("member"):
            assert process.communicate("\n", timeout=PROMPT_S) == ("", "")
        assert process.returncode == 0


def test_a_paused_holder_learns_that_its_lock_is_lost(kv, server):
    program = """
        lock = kv.lock("paused", ttl=2)
        print(lock.acquire())
        input()
        print(lock.lost, bool(kv.txn([lock.fence])))
    """
    with server.python(program) as process:
        assert process.stdout.readline() == "True\n"
        process.send_signal(signal.SIGSTOP)
        with kv.lock("paused", timeout=LIMIT_S):
            process.stdin.write("\n")
            process.stdin.flush()
            process.send_signal(signal.SIGCONT)
            assert process.stdout.readline() == "True False\n"


def test_unread_watches_use_bounded_memory_and_block_no_request(kv, server):
    watches, events, value_bytes = 4, 160, 256 << 10
    program = f"""
        watches = [kv.watch("large") for _ in range({watches})]
        print("watching")
        input()
        print(kv.get("small"), len(kv.get("large")))
        input()
        print(sum(int(next(watches[0]).value) == number for number in range({events})))
    """

    def resident_bytes():
        return int(Path(f"/proc/{process.pid}/status").read_text().split("RssAnon:")[1].split()[0]) << 10

    with server.python(program) as process:
        assert process.stdout.readline() == "watching\n"
        before = resident_bytes()
        for number in range(events):
            kv.set("large", str(number).ljust(value_bytes))
        kv.set("small", "served")

        # The unread events fill the windows of their streams, which must leave room in that of the connection.
        print(file=process.stdin, flush=True)
        assert process.stdout.readline() == f"served {value_bytes}\n"
        assert resident_bytes() - before < watches * events * value_bytes / 5
        assert process.communicate("\n", timeout=LIMIT_S) == (f"{events}\n", "")
