"""Tests the errors for wrong arguments and settings, the documentation, and the pytest plugin."""

import inspect
import os
from datetime import timedelta

import mokv
import pytest
from support import LIMIT_S, README_BLOCKS, README_OUTPUT, README_TEST


def nested(depth):
    operation = mokv.Get("k")
    for _ in range(depth):
        operation = mokv.Txn(then=[operation])
    return operation


@pytest.mark.parametrize(
    ("call", "error", "message"),
    [
        ("kv.get(7)", TypeError, "key must be str or bytes, not int"),
        ("kv.get('')", ValueError, "key must not be empty"),
        ("kv.get('k' * 4097)", ValueError, "key has 4097 bytes"),
        ("kv.get('\\ud800')", ValueError, "key: .*surrogates"),
        ("kv.get('k', stale='yes')", TypeError, "stale"),
        ("kv.get_many('key')", TypeError, "keys must be an iterable of keys, not str"),
        ("kv.get_many(['a', None])", TypeError, "each of keys"),
        ("kv.get_prefix('p', limit=0)", ValueError, "limit"),
        ("kv.set('k', None)", TypeError, "value must be str or bytes, not NoneType"),
        ("kv.set('k', bytes(2**20 + 1))", ValueError, "value has 1048577 bytes, but the limit is 1048576"),
        ("kv.set('k', '', ttl='5s')", TypeError, "ttl must be seconds or a timedelta"),
        ("kv.set('k', '', ttl=True)", TypeError, "ttl"),
        ("kv.set('k', '', ttl=0)", ValueError, "ttl must be greater than zero"),
        ("kv.set('k', '', ttl=timedelta(-1))", ValueError, "ttl must not be negative"),
        ("kv.set('k', '', ttl=float('nan'))", ValueError, "ttl"),
        ("kv.set('k', '', ttl=float('inf'))", mokv.InvalidRequestError, "(?i)ttl"),
        ("kv.set('k', '', ttl=1, lease=1)", ValueError, "ttl and lease"),
        ("kv.set('k', '', lease=0)", ValueError, "lease"),
        ("kv.set('k', '', if_revision=-1)", ValueError, "revision must not be negative"),
        ("kv.delete_prefix('')", ValueError, "prefix must not be empty"),
        ("kv.add('k', 1.5)", TypeError, "amount must be an int, not float"),
        ("kv.add('k', max=2**63)", ValueError, "max must fit"),
        ("kv.add('k', idempotency_key='')", ValueError, "idempotency_key"),
        ("kv.txn([True])", TypeError, "each item of when must be a mokv.Condition, not bool"),
        ("kv.txn(then=mokv.Get('k'))", TypeError, "then must be a list"),
        ("kv.txn(then=[nested(10_000)])", ValueError, "nested"),
        ("kv.txn([0 < mokv.Number('k') < 5])", TypeError, "truth value"),
        ("kv.txn([mokv.Number('k') <= 2**63 - 1])", ValueError, "number <="),
        ("kv.watch('k', start_revision='1')", TypeError, "start_revision"),
        ("kv.lock('').acquire()", ValueError, "name"),
        ("kv.lock('job', timeout=-1).acquire()", ValueError, "timeout"),
        ("kv.lock('job', ttl=1e30).acquire()", mokv.InvalidRequestError, "(?i)ttl"),
        ("kv.lock('job').release()", RuntimeError, "not acquired"),
        ("kv.lock('job').fence", RuntimeError, "not acquired"),
        ("mokv.Client([])", ValueError, "endpoints"),
        ("mokv.Client(8400)", TypeError, "endpoints"),
        ("mokv.Client(timeout=0)", ValueError, "timeout"),
        ("mokv.Client(host='a')", TypeError, "host"),
        ("mokv.Client(cacert='missing.crt')", ValueError, "cacert: cannot read .*missing.crt"),
        ("mokv.Client(cacert=__file__)", ValueError, "cacert: .* has no certificate"),
        ("mokv.Client(cert='a')", ValueError, "cert and key"),
        ("mokv.Client(user='ann')", ValueError, "user requires password"),
        ("mokv.Client(password='secret')", ValueError, "requires user"),
    ],
)
def test_a_wrong_argument_is_named(kv, call, error, message):
    with pytest.raises(error, match=message):
        eval(call, globals() | {"kv": kv, "timedelta": timedelta})


def test_an_empty_list_of_endpoints_is_not_the_default(monkeypatch):
    monkeypatch.setenv("MOKV_ENDPOINTS", "")
    with pytest.raises(ValueError, match="MOKV_ENDPOINTS is empty"):
        mokv.Client()


def test_an_error_tells_whether_a_write_may_have_happened(server, unreachable):
    with pytest.raises(mokv.UnavailableError):
        unreachable.set("k", "")

    with server.client(timeout=2) as kv:
        kv.get("k")
        with server.frozen("member"), pytest.raises(mokv.OutcomeUnknownError) as raised:
            kv.set("k", "")
    assert not isinstance(raised.value, mokv.NotAppliedError)


def test_everything_public_has_a_docstring():
    for name in mokv.__all__:
        kind = getattr(mokv, name)
        members = [kind, *(member for name, member in vars(kind).items() if not name.startswith("_"))]
        assert all(it.__doc__ for it in members if inspect.isroutine(it) or isinstance(it, type | property)), name


def test_each_python_block_of_the_readme_runs(server):
    # The first block closes its client.
    reconnect = f"kv = mokv.Client(decode=True, timeout={LIMIT_S})\n"
    printed = server.output(reconnect.join(block for block in README_BLOCKS if block != README_TEST))
    assert printed.startswith(README_OUTPUT)


def test_generated_code_is_found_beside_the_package(server, tmp_path, monkeypatch):
    (tmp_path / "mokv/v1").mkdir(parents=True)
    monkeypatch.setitem(server.variables, "PYTHONPATH", f"{tmp_path}:{server.variables['PYTHONPATH']}")
    assert server.output("import mokv.v1; print(mokv.v1.__name__)") == "mokv.v1\n"


def test_the_fixture_gives_each_test_an_empty_cluster(pytester, monkeypatch):
    monkeypatch.setenv("MOKV_BINARY", os.environ["MOKV"])
    monkeypatch.setenv("MOKV_CACERT", "production.crt")
    pytester.makepyfile(test_first=README_TEST, test_second=README_TEST)
    pytester.runpytest("-p", "mokv.testing", "-p", "no:cacheprovider").assert_outcomes(passed=2)


def test_the_fixture_ends_although_a_forked_child_is_left(pytester, monkeypatch):
    monkeypatch.setenv("MOKV_BINARY", os.environ["MOKV"])
    pytester.makepyfile(f"""
        import multiprocessing, time

        def test_fork(mokv_cluster):
            multiprocessing.get_context("fork").Process(target=time.sleep, args=[{2 * LIMIT_S}], daemon=True).start()
    """)
    result = pytester.runpytest_subprocess("-p", "mokv.testing", "-p", "no:cacheprovider", timeout=LIMIT_S)
    result.assert_outcomes(passed=1)
