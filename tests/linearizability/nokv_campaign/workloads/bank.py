"""Coins are files, and payments are renames between directories."""

from __future__ import annotations

from collections import Counter
from functools import partial
from typing import Final

from nokv.errors import NotFound
from nokv_campaign.record import Client
from nokv_campaign.workloads.workload import Step, Workload

ACCOUNTS: Final = ("ann", "bob", "eve")
COINS: Final = tuple(f"coin-{number}" for number in range(8))
COMPLETE: Final = "each coin once"


class Bank(Workload):
    """Every view of the bank shows each coin once."""

    top = "/bank"
    needs_store = False

    async def begin(self, client: Client) -> None:
        for account in ACCOUNTS:
            await client.fs.mkdir(client.path(f"/bank/{account}"), parents=True)
        await client.fs.bulk_create(client.path(f"/bank/{ACCOUNTS[0]}"), COINS)
        client.note("write", COMPLETE, key="coins")

    async def step(self, client: Client) -> None:
        coin = client.rng.choice(COINS)
        payer, payee = client.rng.sample(ACCOUNTS, 2)
        if client.rng.random() < 0.3:
            await self._count(client)
        else:
            await self._pay(client, coin, payer, payee)

    def last_steps(self, client: Client) -> list[Step]:
        pay = partial(self._pay, client, client.rng.choice(COINS), *client.rng.sample(ACCOUNTS, 2))
        return [pay, partial(self._count, client)]

    async def finish(self, client: Client) -> None:
        await self._count(client)

    async def _pay(self, client: Client, coin: str, payer: str, payee: str) -> None:
        """Pay with a coin, if the payer has it. Each payment is a register of its own."""
        source = client.path(f"/bank/{payer}/{coin}")
        target = client.path(f"/bank/{payee}/{coin}")
        work = client.fs.rename(source, target, replace=False)
        key = f"payment {client.new_value()}"
        await client.do("write", f"{source} -> {target}", work, key=key, missed=NotFound)

    async def _count(self, client: Client) -> None:
        async def count() -> str:
            found: Counter[str] = Counter()
            async with client.fs.pinned(client.path(self.top)) as view:
                for account in ACCOUNTS:
                    found.update(await view.listdir(client.path(f"/bank/{account}")))
            wrong = [f"{coin} {found[coin]} times" for coin in COINS if found[coin] != 1]
            return ", ".join(wrong) or COMPLETE

        await client.do("read", None, count(), key="coins", shown=str)
