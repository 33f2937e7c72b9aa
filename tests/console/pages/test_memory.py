"""What fills the memory, and the memory of topics on their pages."""

import asyncio
import re

import pytest

from redbroker.admin.wording import format_size
from tests.admin.reports.test_memory import fill, real
from tests.console.users import Person, acl, store, text_of, with_acls
from tests.support.servers import Server

pytestmark = pytest.mark.slow


def test_each_user_sees_the_memory_of_what_they_may_describe(valkey: Server) -> None:
    asyncio.run(fill(valkey.url))
    delayed, whole = (format_size(real(valkey, each)) for each in ("rb:{mails:*:delayed*", "rb:{mails:*"))
    with with_acls(valkey) as site:
        store(site, acls=acl("ann", "describe", topic="orders") | acl("bob", "describe", cluster=True))
        root, ann, bob = (Person(site, name) for name in ("root", "ann", "bob"))
        assert f"delayed jobs mails {delayed}" in text_of(root.get("/memory"))
        links = set(re.findall(r'<td class="data"><a href="(.*?)"', root.get("/memory").text))
        assert {"/queues/mails", "/topics/orders/groups"} <= links
        assert {root.get(link).status_code for link in links} == {200}
        [row] = ann.rows("/memory")
        assert row.startswith(f"records orders {format_size(real(valkey, 'rb:{orders:*'))}")
        assert "used by Redis" not in ann.get("/memory").text
        without_names = text_of(bob.get("/memory"))
        assert f"delayed jobs {delayed}" in without_names and not re.search("mails|orders|exports", without_names)
        assert re.search(f"mails .*{whole} .*orders", text_of(root.get("/topics?sort=-memory")))
        assert f"memory {whole}" in text_of(root.get("/topics/mails"))
        assert (
            format_size(real(valkey, "rb:{mails:0}*"))
            in text_of(root.get("/topics/mails/partitions")).split("epoch")[1]
        )
