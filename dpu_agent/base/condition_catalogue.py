"""Every condition of an agent. Status, metrics, dashboard and the reference follow from it."""

from __future__ import annotations

from collections.abc import Mapping
from typing import NamedTuple


class Condition(NamedTuple):
    """What an operator must know about a fault."""

    begins: str
    meanwhile: str
    remedy: str
    """The text that follows the cause."""


CONDITIONS: Mapping[str, Condition] = {
    "disk_full": Condition(
        begins="other files take the SSD tier's space, or Linux refuses a file",
        meanwhile="persistent blocks stay; new ones may be `NOT_PERSISTENT`",
        remedy="make room on the disk, or lower nvme.capacity_bytes",
    ),
    "persistent_space_low": Condition(
        begins="persistent and held blocks take 80 % of their limit, in the SSD tier or in a "
        "share; or a persistent block is refused, and for 30 s after that",
        meanwhile="they all stay, and cache is served. At the limit, new ones are "
        "`NOT_PERSISTENT`, and holds are refused",
        remedy="let hosts delete blocks or end holds, run `kvlane clear --persistent --tenant "
        "NAME`, or raise nvme.capacity_bytes or the tenant's share",
    ),
    "disk_read_only": Condition(
        begins="a write or a sync is not permitted",
        meanwhile="the directory is only read. Without another one, new blocks are "
        "`NOT_PERSISTENT` and deletions `ABORTED`",
        remedy="make the directory writable",
    ),
    "disk_failed": Condition(
        begins="a write or a sync fails",
        meanwhile="the directory is only read. Without another one, new blocks are "
        "`NOT_PERSISTENT` and deletions `ABORTED`",
        remedy="check the device",
    ),
    "reads_failed": Condition(
        begins="a read from SSD fails; it ends 30 s later",
        meanwhile="the block is `NOT_FOUND`, unless a second read or RAID brings it. It "
        "stays for another try",
        remedy="see `dmesg`, check the device, and run `kvlane storage scrub`",
    ),
    "disk_slow": Condition(
        begins="a read or write takes 2 s; it ends 30 s later",
        meanwhile="commands that need the SSDs wait",
        remedy="check the device and its other users",
    ),
    "parity_degraded": Condition(
        begins="RAID stands in for a directory",
        meanwhile="all goes on",
        remedy="replace or mount the device, and run `kvlane storage rebuild`",
    ),
    "parity_exhausted": Condition(
        begins="RAID has no redundancy left",
        meanwhile="the SSD tier is read-only",
        remedy="persistent stores, commits and deletions are refused until `kvlane storage "
        "rebuild` has filled a directory",
    ),
    "files_damaged": Condition(
        begins="a start, a read or a scrub has found damage beyond repair, or a start has "
        "accepted lost segment files; a clean scrub or a restart ends it",
        meanwhile="such blocks are misses",
        remedy="check the devices, restore the backup that `kvlane storage scrub` names, and "
        "scrub again",
    ),
    "blocks_discarded": Condition(
        begins="`accept-loss` has let a start discard persistent or held blocks that do not fit",
        meanwhile="they are misses, and the last backup is spared",
        remedy="raise nvme.capacity_bytes or store.block_bytes again and restore the spared "
        "backup, or accept the loss and restart the agent",
    ),
    "mirror_missing": Condition(
        begins="a directory does not take its mirror of `conversations.db`, "
        "`deletions.journal`, a key file or another file",
        meanwhile="the other mirrors serve a restart",
        remedy="the agent tries again every 5 s; check the disk and its room",
    ),
    "owner_names_full": Condition(
        begins="the SSD files have blocks of more namespaces than `owners.log` takes names",
        meanwhile="blocks of further namespaces record only their tenant, so after a restart "
        "only a clear of that tenant takes them",
        remedy="clear the namespaces that are not in use; a start forgets each name whose "
        "blocks have been overwritten",
    ),
    "owner_names_lost": Condition(
        begins="a start finds blocks whose namespace no mirror of `owners.log` names",
        meanwhile="they are served, but count for no tenant, and a clear reports them as left",
        remedy="let their hosts connect; or clear all tenants, and restart the agent",
    ),
    "index_too_large": Condition(
        begins="at the start, the memory that is left would not hold the SSD tier's full index",
        meanwhile="all is served, until the index outgrows the memory",
        remedy="set nvme.mean_block_bytes to the length of your blocks, or lower "
        "nvme.capacity_bytes or store.capacity_bytes; the policy lru needs the least",
    ),
    "memory_short": Condition(
        begins="the machine or the control group has less than 32 MiB left",
        meanwhile="new sessions are refused",
        remedy="free memory, raise the limit, or lower store.capacity_bytes",
    ),
    "descriptors_short": Condition(
        begins="fewer than 4 file descriptors are left",
        meanwhile="new sessions and new files are refused",
        remedy="raise the limit of open files",
    ),
    "loop_failed": Condition(
        begins="a background loop of the agent ends with an unforeseen error; it ends 30 s "
        "after the restart",
        meanwhile="the loop restarts after 1 s, and after up to 30 s if it fails again",
        remedy="the agent restarts it; see the log, and report a failure that repeats",
    ),
    "address_missing": Condition(
        begins="the machine lacks an address that the agent should listen at",
        meanwhile="the start waits; only the log and `systemctl status` show this one",
        remedy="give it to an interface, or correct the setting",
    ),
    "nic_port_down": Condition(
        begins="an RDMA port is missing, is down, or has no address",
        meanwhile="the agent waits for it, and hosts take another port or TCP",
        remedy="the agent waits for the port, and serves its other ports and transports",
    ),
    "nic_failed": Condition(
        begins="a completion queue has overrun, or the device reports a fatal error",
        meanwhile="the port's sessions end, and the agent opens it again",
        remedy="see `dmesg`; the agent opens the card again when it is back",
    ),
    "nic_error": Condition(
        begins="a port was down for a moment, or the device has ended a queue pair; it ends "
        "30 s later",
        meanwhile="hosts that lost their session connect again",
        remedy="see `dmesg`, the log and the NIC's counters",
    ),
    "rdma_not_used": Condition(
        begins="a host or node cannot use RDMA",
        meanwhile="its blocks go over TCP",
        remedy="run `kvlane doctor --target` there, or forbid TCP in device.transports",
    ),
    "shm_not_used": Condition(
        begins="a host on the agent's machine cannot use device.shared_directory",
        meanwhile="its blocks go over TCP or RDMA",
        remedy="mount the folder there at the same path, give it mode 2770 and the host its group, "
        "and restart the host",
    ),
    "udp_buffer_small": Condition(
        begins="a session uses the emulated NIC, and Linux limits its socket's buffer",
        meanwhile="throughput falls with the round trip",
        remedy="raise net.core.rmem_max to 4 MiB and restart, or use `kvlane agent`",
    ),
    "switch_gone": Condition(
        begins="the live switch has ended",
        meanwhile="all frames are lost",
        remedy="start `kvlane fabric switch`, and restart the agent and its hosts",
    ),
    "clock_jumped": Condition(
        begins="the wall clock jumps by 2 s; it ends 30 s later",
        meanwhile="commands are unaffected; certificates may seem invalid",
        remedy="check the time service, because certificates and audit records depend on it",
    ),
    "callers_refused": Condition(
        begins="a caller is not trusted, fails its TLS handshake, or has no rule in the policy; "
        "it ends 5 minutes later",
        meanwhile="that caller gets nothing, and an engine works without the cache",
        remedy="if they are yours, give them a certificate and a rule; at a port without TLS, add "
        "them to security.trusted_networks or security.trusted_users, and restart",
    ),
    "sessions_refused": Condition(
        begins="a session is refused for a limit, a permission or its settings; it ends 5 "
        "minutes later",
        meanwhile="that host gets an error, and an engine works without the cache",
        remedy="raise the limit, or correct the permission or setting, that the cause names",
    ),
    "draining": Condition(
        begins="a drain or a stop begins",
        meanwhile="open sessions go on, and new hosts take another node or get an error",
        remedy="stop the agent, or run `kvlane cluster drain --cancel` with its address",
    ),
    "quota_reached": Condition(
        begins="a quota refuses a command or a hold; it ends 5 minutes later",
        meanwhile="that tenant's blocks are not stored or not loaded",
        remedy="raise that quota in the agent's file and send SIGHUP; at stored_bytes, "
        "`kvlane clear --tenant NAME` makes room too",
    ),
    "blocks_too_long": Condition(
        begins="a host stores a block that is too long; it ends 5 minutes later",
        meanwhile="such blocks are never cached",
        remedy="use shorter blocks, or restart with a larger store.block_bytes (`--block-bytes`); "
        "an SSD tier may have to be emptied for that",
    ),
    "commands_refused": Condition(
        begins="a command is forbidden, malformed or beyond another limit; it ends 5 minutes later",
        meanwhile="its host gets an error",
        remedy="correct the permission, setting or host that the cause names",
    ),
    "certificate_expires": Condition(
        begins="the certificate or one of its issuers has less than 30 days and a quarter of "
        "its life left",
        meanwhile="after its end, no new host or node connects",
        remedy="renew it, because no new host or node connects after its end",
    ),
    "certificate_refused": Condition(
        begins="replaced TLS files are unusable",
        meanwhile="the former ones stay in use",
        remedy="the former certificate stays in use until the files work",
    ),
    "policy_refused": Condition(
        begins="the changed access policy is unusable",
        meanwhile="the former one stays in force, so no host loses its access",
        remedy="mend the file, because the former policy stays in force until then",
    ),
    "reload_refused": Condition(
        begins="a reload fails",
        meanwhile="the former settings stay",
        remedy="the former settings stay in force until a reload succeeds",
    ),
    "member_away": Condition(
        begins="a node is dead, or has stopped with blocks on its SSDs",
        meanwhile="deletions and clears are noted for it, and not confirmed if it may still run",
        remedy="otherwise start the node, or see its status if it runs",
    ),
    "clear_unfinished": Condition(
        begins="a node learns of a missed clear while it serves",
        meanwhile="cleared blocks may be served until all nodes have repeated the clear",
        remedy="the node keeps trying; mend or upgrade the node that it names",
    ),
    "majority_missing": Condition(
        begins="a node with NVMe namespaces reaches half of the nodes or fewer",
        meanwhile="NVMe Stores are refused; below half, persistent values cannot be read and "
        "others miss",
        remedy="start the other nodes, or `kvlane cluster forget` those that are gone for good",
    ),
    "blocks_withheld": Condition(
        begins="the node may have missed deletions",
        meanwhile="it is fenced, and refuses sessions",
        remedy="start or forget any nodes that it waits for; else `kvlane cluster keep` "
        "serves the blocks, even deleted and overwritten ones, and `kvlane cluster "
        "drop` deletes them all",
    ),
    "copies_missing": Condition(
        begins="too few nodes keep replicas, a repair has left some lacking, or a new node "
        "awaits their number from etcd",
        meanwhile="stores are `NOT_PERSISTENT`, or a further loss costs blocks",
        remedy="if this lasts, end the other conditions first; then start or add nodes with "
        "files and room, delete blocks, or lower cluster.shared.copies",
    ),
    "machines_missing": Condition(
        begins="enough nodes keep replicas, but on fewer machines than `cluster.shared.copies`",
        meanwhile="writes are acknowledged, and the loss of a machine may cost all replicas",
        remedy="start a node with SSDs on another machine, or lower cluster.shared.copies; if "
        "the machines do differ, give each its own cluster.machine",
    ),
    "keys_missing": Condition(
        begins="a STORE or a scrub finds that keys of stored blocks are gone. Or a node cannot "
        "get or open the key of a block, a replica or another node, and for up to 5 minutes after",
        meanwhile="that namespace's sessions and new blocks are refused. Or those blocks miss, "
        "and their replicas are refused",
        remedy="give all nodes the same master key. For keys that are gone, restore the key "
        "directory, or run `kvlane keys destroy TENANT --config FILE`",
    ),
    "step_failed": Condition(
        begins="a custom step has raised an exception or returned no valid length, and for 5 "
        "minutes after",
        meanwhile="those blocks and buffers get STEP_FAILED, and stored ones are kept",
        remedy="mend the step or its arguments; the log has the details",
    ),
    "step_hung": Condition(
        begins="a call of a custom step has exceeded its `timeout_ms`, and until it returns",
        meanwhile="the step gives that tenant STEP_FAILED; with four such tenants, everybody",
        remedy="mend the step or raise its `timeout_ms`, and restart the agent",
    ),
    "step_missing": Condition(
        begins="a stored block needs a custom step that the agent lacks, and for 5 minutes after",
        meanwhile="those blocks get UNSUPPORTED, and are kept",
        remedy="add that version of the step to offload.steps and restart the agent, or clear the "
        "tenant",
    ),
    "tables_missing": Condition(
        begins="a block needs tables that the agent lacks, or a file of them is damaged",
        meanwhile="these blocks miss, and stay",
        remedy="put a sound file into offload.tables_directory or restore a backup, and "
        "remove a damaged one",
    ),
    "keys_refused": Condition(
        begins="a session's data key cannot be opened; it ends with the next one that can, "
        "or after 5 minutes. Or a scrub finds a key file and its mirror damaged",
        meanwhile="sessions that encrypt are refused",
        remedy="give this agent the present master key, check the key service, or replace a "
        "damaged key file by its saved copy",
    ),
    "customer_keys_full": Condition(
        begins="a tenant has data keys for 10,000 customers, and another stores a block; it ends "
        "5 minutes after the last such block",
        meanwhile="the blocks of that tenant's new customers are not stored",
        remedy="run `kvlane keys destroy` for its former customers, and let the gateway set "
        "cache_salt",
    ),
    "cluster_keys_differ": Condition(
        begins="two nodes have persistent or held blocks of a tenant, and a release up to 0.3.0 "
        "has rewritten its keys under `stored_bytes` on only one",
        meanwhile="sessions of that tenant are refused",
        remedy="stop the nodes of one side, and empty their nvme directories; an agent outside "
        "the cluster can still serve those",
    ),
    "tenant_unmatched": Condition(
        begins="a session has opened, and an entry for a tenant has matched none since the start",
        meanwhile="the entry's pipeline, share or quota applies to nothing",
        remedy="unless its hosts are yet to come, write an engine's tenant or a namespace's "
        "whole name, without a star",
    ),
    "cluster_unreachable": Condition(
        begins="a node is alone, and reaches no seed or lost node for 10 s; or a new node "
        "lacks a seed",
        meanwhile="it serves only its own blocks; the new node refuses deletions, persistent "
        "STOREs, commits and NVMe Stores",
        remedy="start a seed, or check cluster.seeds and the network",
    ),
    "cluster_refused": Condition(
        begins="nodes refuse each other for 4 s, because their key files, names or TLS differ",
        meanwhile="they share no blocks",
        remedy="give all nodes the same cluster.key_file, cluster.name and TLS authority",
    ),
    "cluster_address_shared": Condition(
        begins="another agent advertises this node's address",
        meanwhile="at most one of them is a node",
        remedy="give each node its own address in cluster.advertise",
    ),
    "cluster_port_blocked": Condition(
        begins="for 8 s, only some of gossip (UDP), TCP and the data path reach a node, or "
        "only others reach it",
        meanwhile="that node flaps, or its blocks are misses and its conversations are "
        "refused here",
        remedy="check firewalls, cluster.advertise, both ends' NIC settings, and that the path's "
        "MTU is at least 1280",
    ),
    "cluster_clock_refused": Condition(
        begins="another node's wall clock differs by more than 60 s",
        meanwhile="the two refuse each other, as in a partition",
        remedy="check the time service on both nodes",
    ),
    "cluster_release_refused": Condition(
        begins="another node has a release before 0.3.0",
        meanwhile="the two share no blocks and no replicas",
        remedy="upgrade all nodes to 0.3.0 first, or stop all before you start this release",
    ),
    "cluster_settings_differ": Condition(
        begins="a node's `cluster.shared` differs for 4 s",
        meanwhile="some blocks may be misses",
        remedy="give all nodes the same values",
    ),
    "cluster_settings_stale": Condition(
        begins="the key file or etcd's document is invalid, or the key of `key_epoch` is missing",
        meanwhile="the last keys and settings stay",
        remedy="correct the key file, or the document in etcd",
    ),
    "etcd_failed": Condition(
        begins="for 8 s, no server of etcd answers and accepts the agent",
        meanwhile="the last settings stay; commits and conditional NVMe Stores are refused",
        remedy="the last shared settings stay in force, and commits and conditional NVMe "
        "Stores are refused; check etcd and cluster.etcd",
    ),
    "etcd_full": Condition(
        begins="etcd has refused a commit, because it has reached its quota",
        meanwhile="no conversation commits",
        remedy="run `etcdctl compact` with the revision of `etcdctl endpoint status -w "
        "json`, then `etcdctl defrag` and `etcdctl alarm disarm`, and start etcd with "
        "--auto-compaction-retention=10m",
    ),
    "backup_failed": Condition(
        begins="the last backup or verification has failed, or the target is out of reach",
        meanwhile="older backups stay",
        remedy="`kvlane backup create` and `kvlane backup verify` give the remedy",
    ),
    "backup_age_unknown": Condition(
        begins="the ID of this agent's newest backup lies in the future",
        meanwhile="a scheduled backup is due, and ends the condition",
        remedy="check the clock, and run `kvlane backup create`",
    ),
    "restore_incomplete": Condition(
        begins="`backup.restore_from` has met damage or a backup that is older than the record of "
        "clears, lacked data keys, or reported `outdated_values` or `skipped_conversations`",
        meanwhile="the agent serves all that was sound, but only held blocks if clears are unknown",
        remedy="run `kvlane backup restore`, repeat your clears since that backup, and make a new "
        "backup; or accept the loss, and start once without `backup.restore_from`",
    ),
    "conversations_lost": Condition(
        begins="`conversations.db` is missing, empty or older than its last acknowledged "
        "change; a whole restore ends it",
        meanwhile="conversations are absent or outdated, and the last backup is spared",
        remedy="restore the backup that `kvlane backup list` marks as spared, or accept the "
        "loss and restart the agent after its next commit",
    ),
    "conversations_damaged": Condition(
        begins="a read or a scrub finds damage in `conversations.db` that no mirror repairs",
        meanwhile="calls that need the damaged page fail, and so do backups",
        remedy="check the device. A repair gives up all commits since the last backup, so "
        "let hosts read what they need first; then stop the agent, move "
        "conversations.db out of all directories, start it, and restore that backup",
    ),
    "conversations_unverified": Condition(
        begins="`conversations.db-sums` is lost, no mirror confirms the pages, and you have "
        "accepted them; the next start ends it",
        meanwhile="all is served, and the last backup is spared",
        remedy="a restart ends this condition. If you distrust the device, stop the agent, "
        "move conversations.db out of all directories, start it, and restore the last "
        "backup",
    ),
    "conversations_failed": Condition(
        begins="the catalogue of conversations cannot be written",
        meanwhile="nothing expires or is collected",
        remedy="nothing expires meanwhile; check the disk and its room",
    ),
    "conversation_forked": Condition(
        begins="two nodes have committed to a conversation apart: in a partition, or around a "
        "crash that has left a commit's outcome open",
        meanwhile="both sides stay",
        remedy="compare both sides, since either may have the commits that you need. Fork "
        "the one with ~fork- in its name if you want to keep it, and then drop it",
    ),
}
