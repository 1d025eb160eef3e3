"""Builds the cluster of docs/production.md in an empty network namespace, and follows the manual's procedures on it.

It renews the certificates under load, and etcdctl, curl, Python and Chromium must accept them. The suite starts the
units in place of systemd, and its archive is a directory.

With RELEASED_BINARY, the machines begin with that release. Otherwise the upgrade installs the same one again.
"""

import json
import os
import re
import shutil
import ssl
import sys
import urllib.parse

import procedures
import user_commands
from cluster import DIRECT, ETCDCTL_TIMEOUTS
from machines import NUMBERS, ROOT, STEP, boot, execute, follow, on, prepare_operator, read, succeed
from sandbox import Sandbox, sandbox
from tutorial import run

MAX_COMMANDS = 10


def certificates() -> set[str]:
    return {ssl.get_server_certificate((f"10.0.0.{number}", 8400)) for number in NUMBERS}


def renew_under_load(box: Sandbox, text: str) -> None:
    with procedures.under_load(box, "renewal"):
        old = certificates()
        follow(box, text, repeats=True)
        box.until("all members show new certificates", lambda: not certificates() & old)


def query(expression: str) -> list[object]:
    url = f"http://127.0.0.1:9090/api/v1/query?query={urllib.parse.quote(expression)}"
    with DIRECT.open(url, timeout=10) as response:
        return json.load(response)["data"]["result"]


def check_other_programs(box: Sandbox) -> None:
    url = "https://10.0.0.1:8400"
    files = '--cacert "$MOKV_CACERT" --cert "$MOKV_CERT" --key "$MOKV_KEY"'
    etcdctl = f"'{os.environ['ETCDCTL']}' --endpoints {url} {files} {' '.join(ETCDCTL_TIMEOUTS)}"
    succeed(box, f'{etcdctl} --user "app:$(cat app.password)" put app/k v')
    succeed(box, f"curl --fail --silent --show-error {files} {url}/version")
    program = f"""
import ssl, urllib.request
context = ssl.create_default_context(cafile="tls/ca.crt")
assert context.verify_flags & ssl.VERIFY_X509_STRICT
context.load_cert_chain("tls/root/tls.crt", "tls/root/tls.key")
urllib.request.urlopen("{url}/version", context=context)
"""
    succeed(box, f"'{sys.executable}' -c '{program}'")

    # The console of one member must report the wrong certificate of another.
    succeed(box, "mokv tls member node-2 elsewhere.example.com --renew")
    execute(box, "node-2#", "cp node-2/tls.crt /etc/mokv/tls/")
    certutil = "certutil -d sql:.pki/nssdb"
    succeed(box, f"mkdir -p .pki/nssdb && {certutil} -N --empty-password && {certutil} -A -n ca -t C,, -i tls/ca.crt")
    browser = f"node '{ROOT}/tests/interop/console/sign-in.js' {shutil.which('chromium')} {url}"
    succeed(box, f'{browser} root "$(cat root.password)" "node-2: the certificate lacks the host of 10.0.0.2:8400"')
    print("etcdctl, curl, Python 3.13 and Chromium accept the certificates")


def check_unusable_files(box: Sandbox, renewal: str) -> None:
    """Gives one member the certificate of another, and one a file that only root can read."""

    def reported() -> list[str]:
        return re.findall(r"(node-\d): the certificate or key files cannot be used", run(box, "mokv status"))

    alerts = 'ALERTS{alertname="MokvCertificateFilesUnusable"}'
    on(box, "node-2", "install -o mokv -m 600 ../tls/node-1/tls.crt /etc/mokv/tls/")
    on(box, "node-3", "install -m 600 node-3/tls.crt /etc/mokv/tls/")
    box.until("two alerts report the files", lambda: len(query(alerts)) == 2)
    assert reported() == ["node-2", "node-3"]

    follow(box, renewal, repeats=True)
    box.until("the warnings end", lambda: not query(alerts) and not reported())
    print("the status and an alert report unusable certificate files until they are replaced")


def main() -> None:
    set_up, rest = read("production.md").split("\n## Checklist\n")
    commands = [command for _, command, _ in STEP.findall(set_up) if "install " not in command]
    assert len(commands) <= MAX_COMMANDS, commands

    with sandbox("production") as box:
        prepare_operator(box)
        succeed(box, "ip link set lo up")
        user_commands.check(box)

        for number in NUMBERS:
            boot(box, number)
            if released := os.environ.get("RELEASED_BINARY"):
                succeed(box, f"ln -sf '{released}' node-{number}/mokv")
        follow(box, set_up, repeats=True)
        procedures.wait_until_healthy(box)
        for command in re.findall(r"\. \| `(mokv .*?)`", rest):
            succeed(box, f"{command} --timeout 50s")
        print(f"{len(commands)} commands make a cluster that passes the commands of the checklist")

        procedures.upgrade(box)
        renew_under_load(box, rest)
        procedures.wait_for_archive(box)
        box.until("Prometheus scrapes all four targets", lambda: query("sum(up) == 4"))
        check_unusable_files(box, rest)
        check_other_programs(box)
        box.until("an alert names the wrong certificate", lambda: query('ALERTS{alertname="MokvCertificateLacksHost"}'))
        succeed(box, "mokv tls member node-2 10.0.0.2 --renew")
        execute(box, "node-2#", "cp node-2/tls.crt /etc/mokv/tls/")
        procedures.wait_until_healthy(box)

        procedures.restore(box)
        procedures.recover(box)
        procedures.replace(box)
        box.until("Prometheus scrapes the new machine", lambda: query('sum(up{instance=~"10.0.0.5:.*"}) == 2'))


if __name__ == "__main__":
    main()
