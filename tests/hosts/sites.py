"""A cluster on the hosts 1 to 3 loses them, goes on at the hosts 7 to 9, and comes back."""

from __future__ import annotations

import json
import re
import time
from concurrent.futures import ThreadPoolExecutor

from tests.hosts.lab import Lab

EAST, WEST = (1, 2, 3), (7, 8, 9)


def roles(lab: Lab) -> dict[int, str]:
    """By host."""
    found = json.loads(lab.run("raftkv members --json"))
    return {int(each["address"][2]): each["role"] for each in found}


def observers(lab: Lab) -> set[int]:
    return {host for host, role in roles(lab).items() if role == "observer"}


def add_observers(lab: Lab, zone: str, hosts: tuple[int, ...]) -> None:
    lab.hosts(f"up {' '.join(map(str, hosts))}")
    for host in hosts:
        lab.run(f"raftkv init mycluster --add kv{host}.example.org --observer --zone {zone}")
    assert lab.deploy("--wheel dist").count("as an observer") == len(hosts)
    assert observers(lab) == {*hosts}


def wait_for_write(lab: Lab) -> float:
    """Return when the second site took its first write."""
    urls = ",".join(f"https://kv{host}.example.org:8080" for host in WEST)
    lab.run(f"for _ in $(seq 200); do raftkv put site/first 1 --url {urls} --timeout 2 && exit; sleep 1; done; false")
    return time.monotonic()


def lose_the_first_site(lab: Lab) -> None:
    """A take-over is refused while the voters run, and a second one changes nothing."""
    add_observers(lab, "west", WEST)
    assert "a majority of the voters answers" in lab.refusal("--take-over west")
    lab.run("raftkv put site/key east")
    for host in WEST:
        lab.on(host, "raftkv get site/key")
    lab.hosts(f"cut {' '.join(map(str, EAST))}")
    lab.run("until raftkv deploy mycluster --take-over west --dry-run; do sleep 1; done")
    began = time.monotonic()
    with ThreadPoolExecutor() as pool:
        served = pool.submit(wait_for_write, lab)
        print(said := lab.deploy("--take-over west"), f"all vote after {time.monotonic() - began:.0f} s", flush=True)
    print(f"the zone took a write after {served.result() - began:.0f} s", flush=True)
    assert "acknowledged before" in said
    assert (roles(lab).keys(), observers(lab)) == ({*WEST}, set())
    assert lab.run("raftkv get site/key").strip() == "east"
    epoch = json.loads(lab.run("raftkv status --json"))["history_id"]
    assert "is up to date" in lab.deploy("--take-over west")
    assert json.loads(lab.run("raftkv status --json"))["history_id"] == epoch


def come_back(lab: Lab) -> None:
    """The old cluster runs again beside the new one, until its hosts get observers. Then one edit moves the votes."""
    lab.run("raftkv put site/key west")
    lab.hosts(f"up {' '.join(map(str, EAST))}")
    lab.on(1, "until raftkv put site/key late; do sleep 1; done")
    both = 'RAFTKV_URL="$RAFTKV_URL,https://kv1.example.org:8080"'
    assert "was abandoned" in lab.run(f"{both} command raftkv doctor || true")
    assert lab.run("raftkv get site/key").strip() == "west"
    for host in EAST:
        lab.run(f"raftkv init mycluster --add kv{host}.example.org --observer --zone east")
    lab.deploy()
    assert observers(lab) == {*EAST}
    west = [each["node_id"] for each in json.loads(lab.run("raftkv members --json")) if each["role"] != "observer"]
    choices = lab.home / "mycluster/cluster.toml"
    choices.write_text(re.sub(r"observers = .*", f"observers = {json.dumps(west)}", choices.read_text()))
    lab.deploy()
    assert observers(lab) == {*WEST}
    lab.hosts("cut 9")
    assert "up to date, except for" in lab.deploy()
    for host in WEST:
        lab.run(f"raftkv init mycluster --remove kv{host}.example.org")
    lab.deploy()
    assert roles(lab).keys() == {*EAST}
    assert lab.run("raftkv get site/key").strip() == "west"
