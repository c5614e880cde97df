"""The list of generated pages."""

from pathlib import Path

from ringlog.broker.config.topic import settings_table
from ringlog.tools.pages.client_page import client_pages
from ringlog.tools.pages.commands_page import commands_page
from ringlog.tools.pages.kafka_names_page import kafka_names_page
from ringlog.tools.pages.protocol_page import protocol_page
from ringlog.tools.pages.settings_page import settings_page


def pages(root: Path) -> dict[str, str]:
    """Return the text of each generated page, keyed by its path in the repository."""
    clients = client_pages(root / "docs/reference")
    return {
        **{f"docs/reference/{name}": text for name, text in clients.items()},
        "docs/reference/commands.md": commands_page(),
        "docs/reference/kafka-names.md": kafka_names_page(),
        "docs/internals/protocol.md": protocol_page(),
        "docs/reference/settings.md": f"{settings_page()}\n## Topic settings\n\n{settings_table()}",
    }
