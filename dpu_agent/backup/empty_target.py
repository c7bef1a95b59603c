"""The message for a target without backups. The command line imports it without the kernels."""


def none_in(target: str = "the target", first_step: str = "create") -> str:
    """Tell of an empty target, which may be a bare mount point."""
    return (
        f"{target} has no backup; mount it or correct its name, or if it is new, "
        f"run `kvlane backup {first_step}`"
    )
