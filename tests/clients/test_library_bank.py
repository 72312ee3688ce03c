"""The library's bank on redb in three processes, under kills, wipes and repeated requests.

`BANK_SEED` chooses the transfers and the faults, and `BANK_ROUNDS` sets the number of faults.
"""

import collections
import concurrent.futures
import json
import os
import pathlib
import random
import shutil
import threading
import time

import pytest
import requests
from test_library_example import CRATE, EXAMPLES, Replica, commands, shell
from waiting import await_that

PROGRAM = pathlib.Path(os.environ.get("HOLDFAST_BANK", EXAMPLES / "bank"))
SEED = int(os.environ.get("BANK_SEED", "1"))
ROUNDS = int(os.environ.get("BANK_ROUNDS", "8"))
CLIENTS = 4


@pytest.fixture
def banks(tmp_path):
    certificates, _, for_map, forming = commands()
    shell(tmp_path, certificates)
    nodes = [Replica(tmp_path, f"n{n}", PROGRAM) for n in (1, 2, 3)]
    try:
        for node in nodes:
            node.start()
        printed = shell(tmp_path, for_map.splitlines()[0] + "\n" + forming, nodes)
        assert json.loads(printed.splitlines()[-1]) == {"ann": 5, "mint": -5}
        await_voters(nodes)
        yield nodes
    finally:
        for node in nodes:
            node.kill()


def leader_of(nodes):
    def leads(node):
        return node.call("GET", "status")["role"] == "Leader"

    return await_that("a leader", lambda: next(filter(leads, nodes), None))


def await_voters(nodes):
    def all_vote(node):
        return [it["suffrage"] for it in node.call("GET", "status")["members"]] == ["Voter"] * 3

    for node in nodes:
        node.call("GET", "balances")
        await_that(f"three voters on {node.name}", lambda node=node: all_vote(node))


def post(nodes, dice, path, body, counts):
    """Repeats a request on random nodes until one succeeds."""
    deadline = time.monotonic() + 180
    while time.monotonic() < deadline:
        try:
            url = f"http://{dice.choice(nodes).http}/{path}"
            response = requests.post(url, json=body, timeout=30)
            if response.status_code != 503:
                assert response.status_code == 200, response.text
                return response.json()
            counts["unknown"] += "outcome unknown" in response.text
        except requests.RequestException:
            counts["broken"] += 1
        time.sleep(0.02)
    raise AssertionError(f"no node took {path} {body}")


def client(nodes, number, is_done):
    """Pays from an account of its own, so it knows each receipt. Returns what it has moved."""
    dice, counts = random.Random(f"{SEED} {number}"), collections.Counter()
    own, moved = f"client{number}", collections.Counter()
    request_id = post(nodes, dice, "sessions", None, counts)
    while not is_done.is_set():
        payer, payee = dice.choice([("mint", own), (own, "shop"), (own, "shop")])
        amount = dice.randrange(1, 100)
        order = {"id": request_id, "transfer": {"from": payer, "to": payee, "amount": amount}}
        response = post(nodes, dice, "transfers", order, counts)
        # The response may as well have been lost.
        if dice.random() < 0.3:
            assert post(nodes, dice, "transfers", order, counts) == response
        if payer == own and moved[own] < amount:
            assert response["receipt"] == "InsufficientFunds"
        else:
            moved.update({payer: -amount, payee: amount})
            assert payer == "mint" or response["receipt"] == {"Done": moved[own]}
        request_id = response["next"]
        counts["transfers"] += 1
    return moved, counts


def kill_leader(nodes, _):
    leader = leader_of(nodes)
    leader.kill()
    time.sleep(1.5)
    leader.start()


def kill_all(nodes, _):
    for step in (Replica.kill, Replica.start):
        for node in nodes:
            step(node)


def wipe_database(nodes, dice):
    node = dice.choice(nodes)
    node.kill()
    shutil.rmtree(node.data / "machine")
    node.start()


def wipe_node(nodes, dice):
    node = dice.choice(nodes)
    node.kill()
    shutil.rmtree(node.data)
    node.start()
    request = json.dumps(node.call("GET", "join/voter"))

    def admit():
        url = f"http://{leader_of([it for it in nodes if it is not node]).http}/members"
        response = requests.post(url, data=request, timeout=30)
        return response.ok and response.text

    assert node.call("POST", "join", await_that("the leader's grant", admit)) == "joined"


def test_example_is_short():
    assert len((CRATE / "examples" / "bank.rs").read_text().splitlines()) <= 400


def test_each_transfer_is_paid_once(banks):
    dice, is_done = random.Random(SEED), threading.Event()
    faults = [kill_leader, kill_all, wipe_database, wipe_node]
    with concurrent.futures.ThreadPoolExecutor(CLIENTS) as pool:
        clients = [pool.submit(client, banks, number, is_done) for number in range(CLIENTS)]
        try:
            for turn in range(ROUNDS):
                if turn % len(faults) == 0:
                    dice.shuffle(faults)
                time.sleep(0.5 + dice.random())
                faults[turn % len(faults)](banks, dice)
                await_voters(banks)
        finally:
            is_done.set()
    expected, counts = collections.Counter({"ann": 5, "mint": -5}), collections.Counter()
    for moved, seen in (it.result() for it in clients):
        expected.update(moved)
        counts.update(seen)
    print(f"BANK_SEED={SEED}: {dict(counts)}")
    assert counts["transfers"] > 100 and counts["broken"] > 0
    assert [it.call("GET", "balances") for it in banks] == [dict(expected)] * 3
