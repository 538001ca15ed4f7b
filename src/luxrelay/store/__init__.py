"""The relay's message store: `RelayStore`, on RocksDB.

These names are what the rest of the relay uses. They are not public.
"""

from luxrelay.bus._slots import Equivocation as Equivocation
from luxrelay.store._quotas import Lack as Lack
from luxrelay.store.config import Durability as Durability
from luxrelay.store.config import RelayStoreConfig as RelayStoreConfig
from luxrelay.store.config import WhenFull as WhenFull
from luxrelay.store.durability.sync import PutReceipt as PutReceipt
from luxrelay.store.messages import IncomingMessage as IncomingMessage
from luxrelay.store.messages import PutOutcome as PutOutcome
from luxrelay.store.messages import StoredMessage as StoredMessage
from luxrelay.store.namespaces import NamespaceHead as NamespaceHead
from luxrelay.store.reading.indexes import BucketQuery as BucketQuery
from luxrelay.store.reading.indexes import IndexPage as IndexPage
from luxrelay.store.reading.indexes import SenderQuery as SenderQuery
from luxrelay.store.reading.indexes import TimeQuery as TimeQuery
from luxrelay.store.reading.query import NamespaceQuery as NamespaceQuery
from luxrelay.store.reading.query import QueryPage as QueryPage
from luxrelay.store.reading.topic_order import TopicQuery as TopicQuery
from luxrelay.store.relay_store import RelayStore as RelayStore
from luxrelay.store.retention import CycleStats as CycleStats
from luxrelay.store.stats import GcStats as GcStats
from luxrelay.store.stats import StoreStats as StoreStats
