"""What clients do during a campaign, and what must hold for their answers."""

from __future__ import annotations

from typing import Final

from nokv_campaign.workloads.appends import Appends
from nokv_campaign.workloads.bank import Bank
from nokv_campaign.workloads.checkpoints import Checkpoints
from nokv_campaign.workloads.collector import Collector
from nokv_campaign.workloads.databases import Databases
from nokv_campaign.workloads.gateways import Gateways
from nokv_campaign.workloads.locks import Locks
from nokv_campaign.workloads.merges import Merges
from nokv_campaign.workloads.model.clients import ModelWorkload
from nokv_campaign.workloads.opens import Opens
from nokv_campaign.workloads.paths import Paths
from nokv_campaign.workloads.publish import Publish
from nokv_campaign.workloads.registers import Registers
from nokv_campaign.workloads.restore import Restore
from nokv_campaign.workloads.retries import Retries
from nokv_campaign.workloads.snapshots import Snapshots
from nokv_campaign.workloads.tokens import Tokens
from nokv_campaign.workloads.watches import Watches
from nokv_campaign.workloads.workload import Workload
from nokv_campaign.workloads.write_back import WriteBack

WORKLOADS: Final[dict[str, type[Workload]]] = {
    "model": ModelWorkload,
    "registers": Registers,
    "retries": Retries,
    "publish": Publish,
    "bank": Bank,
    "snapshots": Snapshots,
    "collector": Collector,
    "merges": Merges,
    "restore": Restore,
    "tokens": Tokens,
    "gateways": Gateways,
    "watches": Watches,
    "checkpoints": Checkpoints,
    "locks": Locks,
    "sqlite": Databases,
    "appends": Appends,
    "opens": Opens,
    "paths": Paths,
    "write-back": WriteBack,
}
