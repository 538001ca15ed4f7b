"""How a message spreads: a router without I/O, its envelope and its topics. Pure."""

from luxrelay.gossip.actions import Deliver, Disconnect, Send, Validate
from luxrelay.gossip.announcements import HeaderAnnouncement
from luxrelay.gossip.diversity import DiversityParams
from luxrelay.gossip.envelope import MessageType, RelayMessage
from luxrelay.gossip.params import GossipParams
from luxrelay.gossip.peer_ids import PeerId
from luxrelay.gossip.router import GossipRouter
from luxrelay.gossip.score_params import ScoreParams, TopicScoreParams
from luxrelay.gossip.topics import topic_for_namespace

__all__ = [
    "Deliver",
    "Disconnect",
    "DiversityParams",
    "GossipParams",
    "GossipRouter",
    "HeaderAnnouncement",
    "MessageType",
    "PeerId",
    "RelayMessage",
    "ScoreParams",
    "Send",
    "TopicScoreParams",
    "Validate",
    "topic_for_namespace",
]
