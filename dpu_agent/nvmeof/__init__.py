"""The NVMe over Fabrics target with the Key Value command set; see docs/internals/nvmeof.md.

Comments cite the NVM Express Base Specification 2.0 as "Base", the Key Value Command Set 1.0 as
"KV", and the TCP and RDMA Transport Specifications 1.0 as "TCP" and "RDMA".
"""
