"""The safety invariants of an ensemble, checked while the real servers run.

``Safety`` receives the events of all peers, their live databases and disks, and every frame as it is
sent. A violation's message starts with the name of the rule. Sources: P is quorum-protocol §26 (the TLA+
specifications' names), T a trap of its §25, D design §4.

========================================================== ======================================
rule                                                       source
========================================================== ======================================
**history** (history.py, digests.py, terms.py)
each term has an epoch of its own                          P Leadership2
learners follow the epoch's leader                         P Leadership2
one leader per epoch                                       P Leadership1
all peers commit the same transactions                     P PrefixConsistency, Agreement, TotalOrder
no peer skips a commit                                     P Agreement, TotalOrder
delivered in the order of zxids                            P LocalPrimaryOrder, GlobalPrimaryOrder
only what a leader proposed is delivered                   P Integrity
one zxid, one transaction                                  P Integrity
an established leader proposes without gaps                P LocalPrimaryOrder
a leader has delivered all of earlier epochs               P PrimaryIntegrity
a leader begins with all that is committed                 P PrimaryIntegrity
a sync never reverts a commit                              P PrefixConsistency
acknowledged writes survive every leader                   P ours (a)
equal histories make equal trees                           P ours (e)
trees match their recorded digests                         P ours (e)
a digest matches its recomputation                         P ours (e)
a learner applies only commits                             P Integrity, T 2
**quorums** (terms.py)
an election needs a quorum                                 §5.2
the leader is as up to date as its voters                  §5.2
a peer that has served votes with its history              §5.2
a quorum promised to follow                                §7.1 rule A
a quorum took over the history                             §7.2 rule N
one epoch is promised once                                 §11, acceptedEpoch
**memberships** (terms.py)
one version, one membership                                §19.1
a membership never goes back                               §19.6
a reconfiguration needs both quorums                       §19.3, §19.7
each membership follows the one in force                   §19.3
a membership is on disk before it counts                   §19.3, §19.6
a demoted leader commits nothing                           §19.4
a change of members ends only the roles that it changes    §19.6
**packets** (links.py)
packets come in their phase                                P stateInconsistent
every packet has a branch that handles it                  P messageIllegal
a learner is sent the next proposal                        P proposalInconsistent, T 26
TRUNC stays within the log                                 P proposalInconsistent
a sync never truncates a commit                            P proposalInconsistent
commits follow proposal order                              P commitInconsistent
acknowledgements match sent packets                        P ackInconsistent
a follower acknowledges all that it logs                   §16.4
NEWLEADER comes after the history                          T 14
observers get INFORM, followers PROPOSAL                   §16.4
observers acknowledge no proposal                          §13
only what a leader proposed is sent                        P Integrity
an observer master serves its own epoch                    §14
observers receive only commits                             §14
a sync is answered after earlier writes                    §18
a successor has acknowledged every proposal                §22
**protocol conformance** (checker.py)
no protocol errors between peers                           §4, §8
one link per pair of peers                                 §4, §8
an up-to-date learner gets no snapshot                     §9
a sound ensemble keeps its links                           §17
**disks** (order.py, terms.py)
acceptedEpoch first, then LEADERINFO                       D, §7.1 rule E
acceptedEpoch first, then ACKEPOCH                         D, §11
history first, then currentEpoch                           D, T 22
history and currentEpoch first, then the ACK of NEWLEADER  D, T 21, 22
the membership first, then the ACK of NEWLEADER            §19.3
a proposed membership first, then its ACK                  §19.3
currentEpoch first, then NEWLEADER                         §7.1
the log first, then ACK                                    D, §12
a quorum's disks first, then COMMIT                        §16.4
a quorum's disks first, then the answer                    D, §27
the leader's log first, then LOGGED                        §27
LOGGED needs a quorum of two                               §27
epochs never decrease                                      P ours (b)
currentEpoch is an accepted one                            P ours (b)
a vote matches the disk                                    D, T 12
**roles and sessions** (terms.py, checker.py)
a role sends nothing after it ends                         T 27
a looking peer logs nothing                                T 27
the log is drained before the next role                    D, §22
a session ends once                                        client-protocol §17.3
only a leader expires sessions                             client-protocol §17.3
ephemerals have a live session                             P ours (f)
equal histories make equal sessions                        P ours (f)
========================================================== ======================================
"""

from trioquorum.testing.safety.checker import Safety
from trioquorum.testing.safety.terms import Durable, Watched

__all__ = ["Durable", "Safety", "Watched"]
