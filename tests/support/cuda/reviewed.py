"""The operators that a rank may launch. The simulated device fails a test in which `kvledger/worker/` launches another one.

The simulated device runs the CPU's kernels, and CUDA's may touch other memory. So before you add an operator, read its CUDA
source: what it reads, writes, allocates and waits for, in each of PyTorch's modes and with more than 2**31 elements. Teach
device.py each difference, and add the result to docs/internals/cuda.md.
"""

REVIEWED = frozenset(
    {
        "_index_put_impl_",  # `index_put_`
        "addcmul",
        "copy_",
        "fill_",
        "index",
        "index_select",
        "zero_",
    }
)
