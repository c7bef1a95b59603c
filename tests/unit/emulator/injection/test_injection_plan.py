"""The text of a plan of faults."""

import errno

import pytest
from hypothesis import given
from hypothesis import strategies as st

from emulator.injection.plan import Effect, Verb, parse_plan
from emulator.link.faults import FaultPlan
from kvlane.errors import ConfigError
from kvlane.transport.verbs.enums import WcStatus


def parsed(text, device="a"):
    return parse_plan(text, device, ["a", "b"])


def test_a_device_gets_the_common_items_and_its_own():
    text = " drop=0.5, b/dup = 1 ,a/port_down@1.5s,,gid_change@ 20ms"
    assert parsed(text).packets == FaultPlan(drop=0.5)
    assert parsed(text, "b").packets == FaultPlan(drop=0.5, duplicate=1)
    assert [(each.effect, each.after_s) for each in parsed(text).faults] == [
        (Effect.PORT_DOWN, 1.5),
        (Effect.GID_CHANGE, 0.02),
    ]
    assert len(parsed(text, "b").faults) == 1


@pytest.mark.parametrize(
    ("text", "meaning"),
    [
        ("fail=enomem@ibv_reg_mr:3", (errno.ENOMEM, Verb.REG_MR, 3, 3)),
        ("wc_error=IBV_WC_FATAL_ERR", (WcStatus.FATAL_ERR, Verb.POST_SEND, 1, 1)),
        ("stall_ms=50@poll_cq:2-9", (50, Verb.POLL_CQ, 2, 9)),
    ],
)
def test_a_fault_has_its_value_and_its_calls(text, meaning):
    (fault,) = parsed(text).faults
    assert (fault.value, fault.verb, fault.first_call, fault.last_call) == meaning


@pytest.mark.parametrize(
    ("text", "complaint"),
    [
        ("port_dwn", "is unknown; one of drop, .* port_down"),
        ("c/port_down", "names an unknown or another device; use a, b"),
        ("port_down=2s", "takes no value"),
        ("port_down@2", "no valid moment"),
        ("port_down@-1s", "no valid moment"),
        ("port_down@query_qp:1", "no valid moment; .* reg_mr"),
        ("port_down@99999s", "too late"),
        ("port_down@reg_mr:0", "count from 1"),
        ("port_down@reg_mr:5-4", "the lower number first"),
        ("drop=0.1@2s", "remove the @"),
        ("drop=2", "not a probability"),
        ("fail@reg_mr:1", "has no errno"),
        ("fail=EIO", "names no call"),
        ("stall_ms=5@1s", "names no call"),
        ("stall_ms=600001@reg_mr:1", "no valid delay"),
        ("wc_error=SUCCESS", "has no status"),
        ("wc_error=FATAL_ERR@post_recv:1", "names no send"),
        ("port_up," * 1025, "at most 1024"),
    ],
)
def test_a_wrong_item_is_refused_with_its_remedy(text, complaint):
    with pytest.raises(ConfigError, match=complaint):
        parsed(text)


@given(
    st.lists(st.sampled_from([*"a/=@:,-.1 \n٣", "s", "fail", "stall_ms", "EIO", "reg_mr", "drop"]))
)
def test_any_text_gives_a_plan_or_a_config_error(words):
    try:
        plan = parsed("".join(words))
    except ConfigError as error:
        message = str(error)
    else:
        message = f"faults: {plan}"
    assert message.startswith("faults: ")
