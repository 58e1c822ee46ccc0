"""The errors of one replication group.

- `Refused` and its subclasses are final for a proposal: it did not enter the log and never will.
- `OutcomeUnknown` is not: another leader may still commit the entry.
- `Fatal` leaves `Group.step` and is never caught in this package: the process must exit.
"""


class ReplicationError(Exception):
    """The base class of this package's errors."""


class Refused(ReplicationError):
    """The request was refused; nothing of it entered the log."""


class NotLeader(Refused):
    """This node does not lead, or not yet.

    `leader` is the id of the node that is believed to lead, or None during an election.
    """

    def __init__(self, leader: int | None) -> None:
        where = f"node {leader} does" if leader is not None else "no leader is known yet"
        super().__init__(f"this node does not lead the group: {where}; send it there or retry")
        self.leader = leader


class Overloaded(Refused):
    """A bounded queue of this node is full; retry later."""


class TooLarge(Refused):
    """The payload does not fit one log entry; split it."""


class TooFarBehind(Refused):
    """The peers have dropped entries that this node needs, so it can't serve reads."""


class Quarantined(Refused):
    """This node's state is damaged, or in doubt, so it serves nothing."""


class MembershipRefused(Refused):
    """The change of members is not safe now, or never; the message gives the remedy."""


class TransferFailed(Refused):
    """The target did not take over leadership; the group continues with another leader."""


class Stopped(Refused):
    """The group was stopped on purpose."""


class OutcomeUnknown(ReplicationError):
    """Leadership was lost before the outcome of an appended command was known.

    Retry it at the new leader with the same identity; only the state machine can recognise it.
    """


class ProtocolError(ReplicationError):
    """A peer sent bytes that no correct peer sends; only its connection is closed."""


class HandshakeRefused(ProtocolError):
    """The peer belongs to another cluster, list of members or incarnation."""


class SkipRefused(ReplicationError):
    """The entry can't be skipped: applied, not in the log, without commands, or one too many."""


class RemovedFromGroup(HandshakeRefused):
    """A peer refuses this node because it was removed from the group."""


class ImageRefused(ReplicationError):
    """A state image was refused: damaged, not needed, of a newer format, or too large for the disk.

    The transfer ends and the current state is unchanged. The sender starts again.
    """


class ImageDamaged(ImageRefused):
    """Some bytes of a state image were changed on the way, or are missing."""


class ConfigurationError(ReplicationError):
    """A setting is not valid."""


class Fatal(ReplicationError):
    """Continuing would break a promise: the process must exit and be started again."""


class LogDamaged(Fatal):
    """The log on disk has valid records after a damaged one, or a gap.

    `file` and `offset_bytes` give the place if there is a single one, else "" and 0.
    """

    def __init__(self, message: str, file: str = "", offset_bytes: int = 0) -> None:
        super().__init__(message)
        self.file = file
        self.offset_bytes = offset_bytes


class StartRefused(Fatal):
    """Log, state machine and identity do not belong together."""


class DiskFailed(Fatal):
    """A write or sync of the log failed; the data on disk is unknown until it is read again."""
