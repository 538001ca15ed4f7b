"""The import path under which programs have created tokens since the first release."""

from luxrelay._relay.core.access.tokens import Token as Token  # noqa: PLC0414
from luxrelay._relay.core.access.tokens import TokenFile as TokenFile  # noqa: PLC0414
