"""The keys and blocks of a shop's quiet and busy customers."""

from hashlib import sha256

import numpy as np

from host_driver.integrations.key_batches import keys_by_root
from kvlane.customers import BY_SALT, customer_id, customer_name, customer_suffix
from tests.support.conversations.chats import stats

NAMESPACE, BLOCK_BYTES = f"shop/model{BY_SALT}", 8192
QUIET, BUSY = "quiet/secret", "busy-secret"
QUIET_NAME = customer_name("shop", customer_id("shop", QUIET))
QUIET_SHARE = f"--set=tenants.{QUIET_NAME}={{share: 0.4}}"


def keys_of(salt, count=16, first=0, tenant="shop"):
    hashes = (sha256(b"%d" % number).digest() for number in range(first, first + count))
    return keys_by_root([bytes(32)], [each + customer_suffix(tenant, salt) for each in hashes])[0]


def blocks_of(keys):
    return np.tile(keys, BLOCK_BYTES // keys.shape[1])


def store(dpu, keys, **options):
    return dpu.store(keys, blocks_of(keys), **options).ok.all()


def count_found(dpu, keys):
    blocks = np.zeros((len(keys), BLOCK_BYTES), np.uint8)
    ok = dpu.retrieve(keys, blocks).ok
    assert (blocks == blocks_of(keys))[ok].all()
    return ok.sum()


def flood(dpu, nbytes, start=0):
    for first in range(start, start + nbytes // BLOCK_BYTES, 16):
        dpu.match(keys := keys_of(BUSY, first=first))
        store(dpu, keys)


def share_blocks(agent):
    return [list(each.blocks) for each in stats(agent).tenants]


def quiet_keys(customers):
    return np.concatenate([keys_of(f"salt-{number}", 1) for number in range(customers)])
