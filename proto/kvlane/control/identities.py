"""The roles that the path of a SPIFFE identity names."""

AGENT, OPERATOR, HOST = "agent", "operator", "host"


def role_of(identity: str) -> str:
    """Return the first part of a SPIFFE identity's path; any other identity has no role."""
    return "".join(identity.split("/")[3:4]) if identity.startswith("spiffe://") else ""
