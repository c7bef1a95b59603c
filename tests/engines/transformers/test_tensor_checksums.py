"""The checksum shows the changes that plain sums and samples miss."""

import pytest
import torch

from host_driver.integrations.tensor_checksums import checksum_of

CHANGES = {
    "one element": lambda matrix: matrix[77, 5].add_(1),
    "negated": lambda matrix: matrix.neg_(),
    "signs of a column": lambda matrix: matrix[:, 3].neg_(),
    "swapped rows": lambda matrix: matrix[3:5].copy_(matrix[3:5].flip(0)),
    "swapped columns": lambda matrix: matrix[:, :5:4].copy_(matrix[:, :5:4].flip(1)),
    "transposed": lambda matrix: matrix.t_(),
    "last element": lambda matrix: matrix[-1, -1].add_(1),
}


def random_matrix(dtype):
    return torch.randn(512, 512, generator=torch.Generator().manual_seed(0)).to(dtype)


@pytest.mark.parametrize("dtype", [torch.bfloat16, torch.float32], ids=str)
@pytest.mark.parametrize("change", CHANGES)
def test_a_change_shows(change, dtype):
    before = checksum_of([("weight", matrix := random_matrix(dtype))])
    CHANGES[change](matrix)
    assert checksum_of([("weight", matrix)]) != before


def test_a_tensors_place_in_memory_does_not_count():
    flat = random_matrix(torch.bfloat16).view(-1)
    for part in (flat[1:], flat[7], flat[:0]):
        assert checksum_of([("weight", part)]) == checksum_of([("weight", part.clone())])
