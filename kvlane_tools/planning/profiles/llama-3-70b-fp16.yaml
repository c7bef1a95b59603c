# The tier speeds and prefill costs that a virtual replay assumes. No figure here was measured: all
# come from data sheets, with the assumptions given. Copy this file to use your own figures.
model:
  name: Llama 3 70B, FP16, on four H100 SXM in tensor parallel
  # 80 layers x 8 KV heads x 128 values x 2 (K and V) x 2 bytes = 327680, over all ranks together.
  kv_bytes_per_token: 320KiB
  # Tokens of a block of the trace.
  block_tokens: 512
  # 2 x 70.6e9 parameters. Attention's quadratic part is left out: 11 % more in a prompt of 12,000.
  flops_per_token: 141.2e+9
  basis: 80 layers, 8 KV heads of 128, 70.6e9 parameters; attention's quadratic part left out
accelerator:
  # 4 x 989 TFLOP/s dense BF16, half of it reached: 14,000 tokens of prefill a second.
  prefill_tflops: 1978
  source: stated
  basis: data sheet, 4 x 989 TFLOP/s dense BF16, half of it reached
hbm:
  # A copy within the same memory reads and writes: half of 4 x 3.35 TB/s.
  latency_us: 10
  gigabytes_per_second: 6700
  source: stated
  basis: data sheet, half of 4 x 3.35 TB/s as a copy reads and writes; a kernel's start
dram:
  latency_us: 10
  gigabytes_per_second: 50
  source: stated
  basis: PCIe 5.0 x16 of one DPU, 63 GB/s less a fifth for protocol; an RDMA round trip
nvme:
  latency_us: 80
  gigabytes_per_second: 6
  source: stated
  basis: data sheets of drives on PCIe 4.0 x4, one drive, sequential reads
remote:
  latency_us: 100
  gigabytes_per_second: 20
  source: stated
  basis: one port of 200 Gb/s, a fifth off for protocol; the peer holds the blocks in memory
