"""``trioquorum status`` decides by the kinds of its findings, and derives its messages and its JSON from them."""

import json

import msgspec

from tests.tools.monitor.fake_servers import NEWER, NOT_SERVING, serving
from trioquorum.tools.monitor.findings import judge_ensemble
from trioquorum.tools.monitor.observation import Kind
from trioquorum.tools.monitor.replies import Replies, parse_replies
from trioquorum.tools.monitor.targets import Target
from trioquorum.transport import Address
from trioquorum.zab.second_leader import TWO_LEADERS


def judge(**replies):
    target = Target(client=Address("tcp", "one.test", 2181), id=1)
    return judge_ensemble([parse_replies(target, Replies(**replies))], None, None)


def test_message_that_quotes_another_finding_does_not_count_as_that_finding():
    refusal = {"action": "admit", "cause": "login", "reason": f"unknown user '{TWO_LEADERS}'", "remedy": "add it"}
    found = judge(**serving("leader", NEWER), conf=f"refusal={json.dumps(refusal)}\n")
    (peer,) = found.peers
    assert [each.kind for each in peer.findings] == [Kind.REFUSES_CLIENTS]
    assert (found.has_two_leaders, peer.is_unhealthy) == (False, False)


def test_json_has_the_messages_but_not_the_findings():
    found = judge(
        srvr=f"{NOT_SERVING}leadsWithoutClients={NEWER:#x}\n",
        mntr="zk_version\t3.9.6-trioquorum-1.2.3, built today\nzk_disk_nearly_full\t1\nzk_synced_followers\t2\n",
        conf="problem=cannot bind\nwarning=expires soon\n",
    )
    (peer,) = json.loads(msgspec.json.encode(found.as_json()))["peers"]
    assert peer == {
        "id": 1,
        "address": "tcp://one.test:2181",
        "role": "leader",
        "epoch": 2,
        "zxid": "0x200000001",
        "lag": 0,
        "sessions": None,
        "member": None,
        "runs": "trioquorum 1.2.3",
        "synced_followers": 2,
        "problem": "its disk is nearly full; cannot bind",
        "refusals": [],
        "warnings": ["expires soon"],
    }
