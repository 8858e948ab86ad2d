"""Tests the checks of the requests that clients send through a proxy."""

import asyncio
import multiprocessing

from tests.system.chaos.machines import load_factor
from tests.system.chaos.routing import DEREGISTRATION_LIMIT_S, Response, Routing


async def test_failed_requests_and_late_requests_to_a_deregistered_instance_are_violations(tmp_path):
    routing = Routing(multiprocessing.Value("Q", 0), tmp_path, seed=1, think_s=0.01)
    routing.tasks = [asyncio.create_task(asyncio.sleep(0))]
    routing.backends = dict.fromkeys(("stays", "gone"))
    routing.deregistered_s = {"gone": 5.0}
    late_s = 6.0 + 2 * load_factor() * DEREGISTRATION_LIMIT_S
    for sent_s, name in ((4.0, "gone"), (5.5, "gone"), (late_s, "stays")):
        routing.responses.append(Response("HAProxy", sent_s, sent_s, name))
    assert (await routing.check_history(3, None, [4.5])).violations == []
    routing.responses += [
        Response("Envoy", late_s, late_s, "gone"),
        Response("Envoy", 1.0, 1.0, "503 no server"),
    ]
    findings = await routing.check_history(3, None, [4.5])
    assert findings.kinds == ["gone", "unserved"]
    assert findings.effective_faults == 1
