"""The relay's message store: `RelayStore`, on RocksDB.

These names are what the rest of the relay uses. They are not public.
"""

from luxrelay.bus.rules.slots import Equivocation as Equivocation
from luxrelay.node.store.config import Durability as Durability
from luxrelay.node.store.config import RelayStoreConfig as RelayStoreConfig
from luxrelay.node.store.config import WhenFull as WhenFull
from luxrelay.node.store.durability.sync import PutReceipt as PutReceipt
from luxrelay.node.store.messages import IncomingMessage as IncomingMessage
from luxrelay.node.store.messages import PutOutcome as PutOutcome
from luxrelay.node.store.messages import StoredMessage as StoredMessage
from luxrelay.node.store.namespaces import NamespaceHead as NamespaceHead
from luxrelay.node.store.quotas import Lack as Lack
from luxrelay.node.store.reading.indexes import BucketQuery as BucketQuery
from luxrelay.node.store.reading.indexes import IndexPage as IndexPage
from luxrelay.node.store.reading.indexes import SenderQuery as SenderQuery
from luxrelay.node.store.reading.indexes import TimeQuery as TimeQuery
from luxrelay.node.store.reading.query import NamespaceQuery as NamespaceQuery
from luxrelay.node.store.reading.query import QueryPage as QueryPage
from luxrelay.node.store.reading.topic_order import TopicQuery as TopicQuery
from luxrelay.node.store.relay_store import RelayStore as RelayStore
from luxrelay.node.store.retention import CycleStats as CycleStats
from luxrelay.node.store.stats import GcStats as GcStats
from luxrelay.node.store.stats import StoreStats as StoreStats
