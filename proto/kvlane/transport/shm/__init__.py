"""The ``shm`` transport: verbs over shared memory between processes of one machine.

The process that posts an RDMA WRITE or READ does the copy. Each device publishes its keys on a
*board* and is woken through a socket, its *bell*. Each queue pair receives through a shared
*channel* that contains a ring. Memory that the peer cannot reach is *bounced* through the channel.

Invariants:
- A peer cannot truncate a mapping: files must be sealed against shrinking and growing.
- A peer's values point outside no ring or mapping: each is read once, and checked against private
  copies without overflow.
- A closed region gets no more writes: closing revokes the key and waits for running copies, and
  local keys are checked before each fragment and chunk.
- A dead peer's pidfd fails its queue pairs with RETRY_EXC_ERR. It is checked before each system
  call, so a process that reuses the PID gets no writes. A peer in another PID namespace is refused
  unless a pidfd comes with its message.
- A device that does not read its socket blocks no other: senders keep a bounded queue for each.
- A forked child closes its devices. Arrays from ``alloc`` become copy-on-write, so it still sees
  the parent's writes in pages that it has not written.
"""
