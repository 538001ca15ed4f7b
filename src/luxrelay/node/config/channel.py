"""The settings of ``[channel]``: defaults of the channels that are opened in a relay."""

from dataclasses import dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING, Final

from luxrelay.base.settings.field import setting
from luxrelay.base.settings.paths import path_text
from luxrelay.channel.params import RateLimitConfig, SdsConfig, SegmentationConfig

if TYPE_CHECKING:
    from luxrelay.channel import ChannelDefaults

CHANNELS_FOLDER: Final = "channels"
"""Where the data folder keeps the state of channels."""


@dataclass(frozen=True, slots=True, kw_only=True)
class ChannelSection:
    """The section, as the channel's own configurations."""

    sds_config: SdsConfig = field(default_factory=SdsConfig)
    rate_limit_config: RateLimitConfig = field(default_factory=RateLimitConfig)
    segmentation_config: SegmentationConfig = field(default_factory=SegmentationConfig)
    encryption_key_file: Path | None = setting(
        None, key="channel.encryption_key_file", unit="path", check=path_text()
    )
    """File of a shared key from `luxrelay keys new-shared`, which encrypts channels that have no
    encryption of their own; empty leaves them unencrypted."""
    persist: bool = setting(True, key="channel.persist")
    """Keep the state of channels in `channels` in the data folder. If false, a restart loses
    unacknowledged messages."""

    def defaults(self, data_dir: Path, encryption_key: bytes | None) -> ChannelDefaults:
        """Return what channels of a node have when their openers say nothing else."""
        from luxrelay.channel import ChannelDefaults  # noqa: PLC0415 - loads the runtime

        return ChannelDefaults(
            sds_config=self.sds_config,
            segmentation_config=self.segmentation_config,
            rate_limit_config=self.rate_limit_config,
            folder=data_dir / CHANNELS_FOLDER if self.persist else None,
            encryption_key=encryption_key,
        )
