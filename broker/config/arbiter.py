"""The TLS and authentication with which brokers and mirrors connect to an arbiter."""

from typing import TYPE_CHECKING, NamedTuple, Self

from ringlog.broker.config.broker import BrokerConfig, ConfigError, check_client_tls
from ringlog.broker.config.credentials import check_key_file, read_credentials
from ringlog.broker.config.endpoint import parse_zookeeper

if TYPE_CHECKING:
    from ringlog.registry.zookeeper.kazoo_handler import ZooKeeperSettings


class ArbiterSecurity(NamedTuple):
    """The `arbiter_*` settings of a broker, or the options of the same names of a mirror."""

    credentials: tuple[str, str] | None = None
    tls_ca: str = ""
    tls_certificate: str = ""
    tls_key: str = ""
    insecure: bool = False

    @classmethod
    def load(cls, auth_file: str, ca: str, certificate: str, key: str, *, insecure: bool) -> Self:
        """Read and check the files. Raises ConfigError."""
        check_client_tls("arbiter", ca, certificate, key)
        check_key_file(key, "arbiter_tls_key")
        return cls(read_credentials(auth_file, "arbiter_auth_file"), ca, certificate, key, insecure)

    @classmethod
    def of(cls, config: BrokerConfig) -> Self:
        """Load a broker's settings. Raises ConfigError."""
        tls = config.arbiter_tls_ca, config.arbiter_tls_certificate, config.arbiter_tls_key
        return cls.load(config.arbiter_auth_file, *tls, insecure=config.insecure)

    def settings(self, hosts: str) -> ZooKeeperSettings:
        """Return the settings for an arbiter. Raises ConfigError if they expose the password."""
        from ringlog.registry.zookeeper.kazoo_handler import ZooKeeperSettings  # loads kazoo

        is_clear = self.credentials and not self.tls_ca and not self.insecure
        if is_clear and not parse_zookeeper(hosts).is_loopback:
            raise ConfigError(
                f"the credentials in arbiter_auth_file would be sent to {hosts} in clear text",
                hint="set arbiter_tls_ca, or insecure (--insecure) if the network is trusted",
            )
        return ZooKeeperSettings(
            hosts,
            credentials=self.credentials,
            tls_ca=self.tls_ca,
            tls_certificate=self.tls_certificate,
            tls_key=self.tls_key,
        )
