"""Guards of images, skipped entries, frames, members, transfers and the network."""

from tests.mutations.guard import (
    COUNTING,
    DIRECTED,
    DRIVER,
    FIGURE2,
    GOLDEN,
    HANDSHAKES,
    IMAGE_TESTS,
    IMAGES,
    SKIPS,
    SLOW,
    TCP,
    THESIS,
    UNIT,
    VALUES,
    Guard,
    off,
)

IMAGE = {
    "image: an older one at its offer": off(
        "images/incoming.py",
        'if self._is_covered(applied):\n            return ImageRefusal.COVERED, ""',
        'if False:\n            return ImageRefusal.COVERED, ""',
        IMAGES,
    ),
    "image: an older one installed": off(
        "images/incoming.py", "if not self._may_install(incoming.applied):", "if False:", IMAGES
    ),
    "image: installed by a candidate": off(
        "images/incoming.py", "self._core.stop_campaign()", "pass", COUNTING
    ),
    "counting: pre-votes of former voters": off(
        "raft/pre_vote.py", "self._granted & voters", "self._granted", COUNTING
    ),
    "counting: confirmations of former voters": off(
        "raft/reads.py", "voters.intersection(round_.confirmed)", "round_.confirmed", COUNTING
    ),
    "counting: confirmations of learners": off(
        "raft/receiver.py",
        "if voter and self._core.is_leader() and body.term == self._core.term():",
        "if self._core.is_leader() and body.term == self._core.term():",
        COUNTING,
    ),
    "counting: clocks of former voters": off(
        "group.py", "self._timekeeper.keep(configurations.voters)", "pass", COUNTING
    ),
    "image: a newer term not adopted": off(
        "images/incoming.py",
        "if offer.term > self._core.term() and not self._core.is_leader():",
        "if False:",
        DIRECTED,
    ),
    "image: of a term to come": off(
        "images/incoming.py", "if applied.term > term:", "if False:", DIRECTED
    ),
    "image: of an old term": off(
        "images/incoming.py", "if term < self._core.term():", "if False:", DIRECTED
    ),
    "image: checksum of a piece": off(
        "images/incoming.py", "if crc32c.crc32c(chunk.piece) != chunk.crc:", "if False:", DIRECTED
    ),
    "image: a piece is missing": off(
        "images/incoming.py",
        "if chunk.offset != incoming.offset or incoming.ended:",
        "if False:",
        DIRECTED,
    ),
    "image: log not begun anew": off(
        "images/incoming.py", "self._log.reset(applied.index, applied.term)", "pass", GOLDEN
    ),
    "image: the log after it dropped": off(
        "log_compaction.py", "drop_index = min(drop_index, keep_index)", "pass", IMAGE_TESTS, GOLDEN
    ),
    "skip: another entry than was meant": off(
        "storage/skipped_entries.py", "if (skip.term, skip.crc) != (term, crc):", "if False:", SKIPS
    ),
    "skip: an applied one": off(
        "storage/skipped_entries.py",
        "if skip.index <= applied.index and skip not in applied.skips:",
        "if False:",
        SKIPS,
    ),
    "skip: payloads applied": off(
        "raft/apply.py",
        "last, payloads = self.applied, []",
        "last, payloads = self.applied, self._decode(command, index, term)",
        SKIPS,
    ),
    "skip: an entry that is not there": off(
        "storage/skipped_entries.py",
        "if not log.base_index < index <= log.last_index:",
        "if False:",
        SKIPS,
    ),
    "skip: lists that differ": off(
        "members/membership.py",
        "if refusal and not self._may_take_list(hello):",
        "if False:",
        GOLDEN,
        SKIPS,
    ),
}

WIRE = {
    "frame: comes twice": off(
        "group.py", "if frame.sequence <= state.received_sequence:", "if False:", FIGURE2
    ),
    "frame: of another connection": off(
        "group.py",
        "if (frame.sender, frame.epoch) != (peer, state.epoch):",
        "if False:",
        FIGURE2,
    ),
    "frame: terms fall": off("frames.py", "if entry_term < term:", "if False:", VALUES),
    "frame: entries of a later term": off("frames.py", "if term > body.term:", "if False:", VALUES),
    "hello: another cluster": off(
        "members/membership.py",
        "if hello.cluster != self._identity.cluster:",
        "if False:",
        HANDSHAKES,
    ),
    "hello: another incarnation": off(
        "members/membership.py",
        "if hello.incarnation != member.incarnation:",
        "if False:",
        HANDSHAKES,
    ),
    "hello: a refusal that is over": off(
        "members/membership.py",
        "holds = latest is not None and now_ns - latest.at_ns < _REFUSAL_HOLDS_NS",
        "holds = True",
        HANDSHAKES,
    ),
    "hello: a refusal of who was accepted since": off(
        "members/membership.py",
        "if self._refusal is not None and self._refusal.node == hello.node:",
        "if False:",
        HANDSHAKES,
    ),
    "hello: other initial members": off(
        "members/membership.py",
        "if hello.digest and self._digest and hello.digest != self._digest:",
        "if False:",
        HANDSHAKES,
    ),
}

CHANGES = {
    "members: two changes at once": off(
        "raft/member_changes.py",
        "if self._queued is not None or self._change_is_uncommitted():",
        "if self._queued is not None:",
        THESIS,
    ),
    "members: before an entry of the own term": Guard(
        "raft/member_changes.py",
        (("if members is None or self._term_is_uncommitted():", "if members is None:"),),
        (THESIS,),
        also=(
            (
                "group.py",
                "if not (self._leads() and self._leadership.members_applied):",
                "if False:",
            ),
        ),
    ),
    "inbox: without bound": off("group.py", "if waiting > INBOX_MAX_BYTES:", "if False:", DIRECTED),
    "inbox: frames of a lost connection": off(
        "group.py",
        "if epoch == self._peers[peer].epoch and not self._membership.bootstrapping:",
        "if not self._membership.bootstrapping:",
        DIRECTED,
    ),
    "read: questions without bound": off(
        "raft/reads.py", "if self._remote_count >= self._config.reads_max:", "if False:", DIRECTED
    ),
    "members: a number used again": off(
        "raft/member_changes.py", "if member.node <= members.highest:", "if False:", GOLDEN
    ),
    "members: promoted before it has caught up": off(
        "raft/member_changes.py",
        "if behind or not self._is_active(node, now_ns):",
        "if False:",
        THESIS,
    ),
    "members: promoted before it holds the list it is in": off(
        "raft/member_changes.py",
        "behind = unaware or lag",
        "behind = lag",
        f"{UNIT}/members/test_membership.py",
    ),
    "members: a removal that leaves no quorum": off(
        "raft/member_changes.py", "if active < len(voters) // 2 + 1:", "if False:", DIRECTED
    ),
    "members: the leader removed": off(
        "raft/member_changes.py", "if node == self._node:", "if False:", THESIS
    ),
    "members: a learner counts": off(
        "identity.py",
        "frozenset(member.node for member in self.members if member.voter)",
        "frozenset(member.node for member in self.members)",
        DIRECTED,
        THESIS,
    ),
    "members: not rolled back": off(
        "members/configurations.py",
        "while self._above and self._above[-1][0] >= index:",
        "while False:",
        THESIS,
    ),
    "members: forgotten at a restart": off(
        "members/configurations.py",
        "self._above.append((at, self._decode(command, at)))",
        "pass",
        THESIS,
    ),
    "members: in force when committed only": off(
        "raft/_pysyncobj.py", "self._owner.core_members_appended(index, entry)", "pass", THESIS
    ),
    "members: an answer of a stranger": off(
        "raft/receiver.py",
        "if not state.member or not self._peers.is_current(body):",
        "if not self._peers.is_current(body):",
        DIRECTED,
    ),
    "members: a vote of a stranger": off(
        "raft/receiver.py",
        "if state.voter and body.term > state.vote_term:",
        "if body.term > state.vote_term:",
        DIRECTED,
    ),
    "members: a pre-vote of a stranger": Guard(
        "raft/receiver.py",
        (("if self._peers[peer].voter and body.term", "if body.term"),),
        (DIRECTED,),
        also=(("raft/pre_vote.py", "self._granted & voters", "self._granted"),),
    ),
    "members: a confirmation of a stranger": Guard(
        "raft/receiver.py",
        (("if voter and self._core.is_leader()", "if self._core.is_leader()"),),
        (DIRECTED,),
        also=(("raft/reads.py", "voters.intersection(round_.confirmed)", "round_.confirmed"),),
    ),
    "members: a learner campaigns": off(
        "group.py",
        "return self._configurations.is_voter and not self._removed()",
        "return not self._removed()",
        DIRECTED,
    ),
    "members: a single voter's term not durable": off(
        "raft/outbox.py",
        "if self._log.term_is_durable:\n            self._flush(self._early)",
        "self._flush(self._early)",
        DIRECTED,
    ),
    "members: a single voter's commit not synced": off(
        "raft/peers.py",
        "commit_index = min(core.commit_index(), log.synced_index)",
        "commit_index = core.commit_index()",
        SLOW,
    ),
    "transfer: before the log is complete": off(
        "raft/leader_transfer.py",
        "if target is None or self._core.match_index(target) != self._log.last_index:",
        "if target is None:",
        THESIS,
    ),
    "transfer: never given up": off(
        "raft/leader_transfer.py",
        "if self.target is not None and now_ns >= self._deadline_ns:",
        "if False:",
        THESIS,
    ),
    "transfer: entries go on meanwhile": off(
        "group.py",
        "if self._transfer.target is None and not self._is_closed:",
        "if not self._is_closed:",
        THESIS,
    ),
    "transfer: anybody may request a campaign": off(
        "raft/receiver.py",
        "if body.term != self._core.term() or peer != self._core.leader():",
        "if False:",
        THESIS,
    ),
    "transfer: no pre-vote ever after": off(
        "group.py", "            self._receiver.campaign_term = 0\n", "", DIRECTED
    ),
    "members: a stranger says who was removed": off(
        "raft/receiver.py",
        "self.removal_notified |= self._peers[peer].member",
        "self.removal_notified = True",
        DIRECTED,
    ),
    "members: removed for ever": off(
        "raft/receiver.py",
        "self.removal_notified = False  # leaders send entries to members only",
        "pass",
        DIRECTED,
    ),
    "transfer: an outdated request to campaign": off(
        "group.py", "core.clear_timeout_now()", "pass", DIRECTED
    ),
}

NETWORK = {
    "network: plain beyond loopback": off(
        "net/tcp.py",
        "if not loopback:",
        "if False:",
        f"{DRIVER}::test_without_tls_only_loopback_is_used",
    ),
    "network: certificate of another node": off(
        "net/connection.py",
        "if tls is not None and self._certified not in {None, tls.certified_as(greeting.node)}:",
        "if False:",
        f"{TCP}::test_a_node_speaks_for_itself_only",
    ),
    "network: another node at the address": off(
        "net/connection.py",
        "if self._certified not in {None, settings.certified_as(self.dialed)}:",
        "if False:",
        f"{TCP}::test_a_node_at_anothers_address_is_not_greeted",
    ),
    "network: a dial that was cancelled is waited for": off(
        "net/tcp.py",
        "if not made:",
        "if False:",
        f"{TCP}::test_a_dial_that_is_cancelled_as_it_succeeds_holds_nobody_up",
    ),
    "network: a frame of any size": off(
        "net/connection.py", "if not 0 < length <= limit:", "if False:", DIRECTED
    ),
    "network: any number of strangers": off(
        "net/tcp.py",
        "if len(self._pending) > PENDING_MAX:",
        "if False:",
        f"{TCP}::test_connections_that_say_nothing_are_bounded",
    ),
    "network: any number of non-members": off(
        "net/tcp.py",
        "if len(non_members - {peer}) >= NON_MEMBERS_MAX:",
        "if False:",
        f"{TCP}::test_non_members_are_bounded",
    ),
    "network: both connections of a pair stay": off(
        "net/tcp.py",
        "return not (young and self._wins(present, peer) and not self._wins(connection, peer))",
        "return True",
        f"{TCP}::test_of_two_connections_the_one_the_smaller_id_dialed_stays",
    ),
}
