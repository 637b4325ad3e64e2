"""Runs one gateway: its listeners, their connection limits and the readiness probe."""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable, Coroutine, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from functools import partial
from typing import TYPE_CHECKING, Any, Final

from prometheus_client import REGISTRY, CollectorRegistry

from mailraft.accounts.addresses.delimiter import RecipientDelimiter
from mailraft.accounts.addresses.resolver import AddressResolver
from mailraft.accounts.addresses.restore_gate import RestoreGate
from mailraft.accounts.domains.cache import DomainCache
from mailraft.accounts.domains.published import publish_settings
from mailraft.accounts.domains.table import AddressOverrides
from mailraft.accounts.queue.entries import MOVE_KIND
from mailraft.accounts.shares.senders import list_delegated_senders
from mailraft.accounts.submissions.acceptance import Submitter
from mailraft.accounts.submissions.limiter import SendingLimiter
from mailraft.accounts.submissions.senders import SenderRules
from mailraft.client import AsyncClient, MailraftError
from mailraft.common.background import BackgroundTask, OnFailure
from mailraft.common.process_tasks import export_task_metrics, start_task
from mailraft.gateway.auth.identity import create_resolver
from mailraft.gateway.auth.logins import LoginAttempt, LoginManager, LoginOptions
from mailraft.gateway.auth.recipients import ExternalRecipients
from mailraft.gateway.common.admission import GatewayAdmission
from mailraft.gateway.common.metrics import GatewayMetrics
from mailraft.gateway.common.quota_grace import NO_GRACE, QuotaGrace, is_grace_enabled
from mailraft.gateway.common.spool import SpoolBudget
from mailraft.gateway.common.tls import ServerTls
from mailraft.gateway.delivery.notifications import SuccessNotifier
from mailraft.gateway.delivery.service import LocalDelivery
from mailraft.gateway.delivery.submissions import register_submission_handlers
from mailraft.gateway.filtering.options import FilterOptions
from mailraft.gateway.filtering.service import MailFilter
from mailraft.gateway.grpc.delivery import DeliveryServicer
from mailraft.gateway.grpc.identity import IdentityServicer
from mailraft.gateway.grpc.listener import GrpcListener, GrpcOptions
from mailraft.gateway.grpc.provisioning import ProvisioningServicer
from mailraft.gateway.grpc.submissions import SubmissionServicer
from mailraft.gateway.imap.server import ImapServer
from mailraft.gateway.imap.settings import ImapOptions, ImapSettings
from mailraft.gateway.imap.sharing.pending_moves import PendingMoveHandler
from mailraft.gateway.jmap.settings import JmapOptions
from mailraft.gateway.learning.rspamd import RspamdEndpoint
from mailraft.gateway.learning.service import SpamLearning
from mailraft.gateway.listeners.group import ListenerGroup
from mailraft.gateway.listeners.proxy import ProxyPolicy
from mailraft.gateway.listeners.sockets import ConnectionHandler
from mailraft.gateway.lmtp.server import Lmtp
from mailraft.gateway.mailboxes.defaults import DefaultMailboxes
from mailraft.gateway.maillog.writer import MailLog
from mailraft.gateway.managesieve.server import ManageSieveServer
from mailraft.gateway.managesieve.settings import ManageSieveOptions
from mailraft.gateway.outgoing.mail import OutgoingPolicy
from mailraft.gateway.outgoing.outbox import Outbox
from mailraft.gateway.outgoing.smtp import SmtpRelay
from mailraft.gateway.pop3.server import Pop3Server
from mailraft.gateway.pop3.settings import Pop3Options
from mailraft.gateway.postfix.maps import SocketmapServer
from mailraft.gateway.postfix.sasl import SaslServer
from mailraft.gateway.postfix.sending_limit import SendingLimitPolicy
from mailraft.gateway.queue.handler import QueuePolicy
from mailraft.gateway.queue.service import WorkQueue
from mailraft.gateway.quota.policy import OVER_QUOTA_ACTION, QuotaPolicyServer
from mailraft.gateway.quota.warning_mail import PERCENTAGES, QuotaWarnings
from mailraft.gateway.readiness import ReadinessProbe
from mailraft.gateway.sessions.registry import SessionRegistry
from mailraft.gateway.sessions.service import SessionControl
from mailraft.v1.session_pb2 import GatewayDelivery
from mailraft.wire.addresses import ascii_domain

if TYPE_CHECKING:
    from mailraft.gateway.jmap.server import JmapServer
    from mailraft.gateway.jmap.subscriptions.sender import PushSender

PROBE_INTERVAL_S: Final = 5.0  # The interval between readiness probes.
DOMAINS_INTERVAL_S: Final = 1.0
_IMAP, _MANAGESIEVE = ImapSettings(), ManageSieveOptions()


@dataclass(frozen=True, slots=True)
class GatewayOptions:
    """The configuration of a gateway.

    `name` is the host name that the LMTP greeting announces. In each of `domains`, `user@domain`
    maps to the account `user`; if there are none, that applies to every domain. A listener address
    is HOST:PORT or the path of a Unix socket, and an empty address disables the listener.

    `imap_options`, `pop3` and `managesieve_options` configure the protocols for mail clients. The
    separate fields for IMAP and ManageSieve are the interface of 0.5.0, and cannot be combined with
    the options of the same protocol.
    """

    name: str
    domains: Sequence[str] = ()
    lmtp: str = ""
    imap: str = ""  # This listener offers STARTTLS.
    imaps: str = ""  # This listener uses implicit TLS.
    tls: ServerTls | None = None
    reuse_port: bool = False  # Whether several processes share the TCP ports.
    plain_login: bool = False  # Whether passwords are accepted without TLS.
    imap_cache_bytes: int = _IMAP.cache_bytes
    imap_connections_per_user_max: int = _IMAP.connections_per_user_max
    imap_connections_per_address_max: int = _IMAP.connections_per_address_max
    default_mailboxes: bool = _IMAP.default_mailboxes
    postfix_maps: str = ""
    postfix_sasl: str = ""
    imap_connections_max: int = _IMAP.connections_max
    connections_max: int = 4_096  # This limit applies to connections from MTAs.
    mails_max: int = 32  # The limit for concurrent message writes to the store.
    registry: CollectorRegistry = field(default=REGISTRY)
    audit: Callable[[LoginAttempt], None] = lambda _: None
    postfix_policy: str = ""
    over_quota_action: str = OVER_QUOTA_ACTION
    quota_warning_percentages: Sequence[int] = PERCENTAGES
    smtp_relay: SmtpRelay | None = None  # Without a relay, Sieve scripts send no mail.
    outgoing: OutgoingPolicy | None = None
    rspamd: RspamdEndpoint | None = None  # Without an endpoint, spam learning is disabled.
    filtering: FilterOptions | None = None
    managesieve: str = ""  # This listener offers STARTTLS.
    managesieve_plain_login: bool = False
    managesieve_connections_max: int = _MANAGESIEVE.connections_max
    managesieve_connections_per_user_max: int = _MANAGESIEVE.connections_per_user_max
    managesieve_connections_per_address_max: int = _MANAGESIEVE.connections_per_address_max
    logins: LoginOptions = field(default_factory=LoginOptions)
    pop3: Pop3Options = field(default_factory=Pop3Options)
    proxy: ProxyPolicy = field(default_factory=ProxyPolicy)
    mail_log: MailLog = field(default_factory=MailLog)
    recipient_delimiter: RecipientDelimiter | None = None  # None selects the stored policy.
    quota_grace: QuotaGrace = NO_GRACE
    imap_options: ImapOptions | None = None
    managesieve_options: ManageSieveOptions | None = None
    share_across_domains: bool | None = None  # None selects the stored policy.
    publish_address_settings: bool = False
    grpc: GrpcOptions | None = None
    jmap: JmapOptions = field(default_factory=JmapOptions)
    is_outside_recipient: Callable[[str], bool] = lambda _: False  # SocketmapServer explains it.
    fallback_postmaster: str = ""  # SocketmapServer explains it.

    def get_imap_options(self) -> ImapOptions:
        """Return the options of IMAP. Raises ValueError if they are given in both ways."""
        separate = ImapSettings(
            address=self.imap,
            tls_address=self.imaps,
            plain_login=self.plain_login,
            cache_bytes=self.imap_cache_bytes,
            default_mailboxes=self.default_mailboxes,
            connections_max=self.imap_connections_max,
            connections_per_user_max=self.imap_connections_per_user_max,
            connections_per_address_max=self.imap_connections_per_address_max,
        )
        if self.imap_options and separate != _IMAP:
            raise ValueError("imap_options cannot be combined with the separate fields for IMAP")
        return replace(self.imap_options or separate, tls=self.tls.context if self.tls else None)

    def get_managesieve_options(self) -> ManageSieveOptions:
        """Return the options of ManageSieve. Raises ValueError if they are given in both ways."""
        separate = ManageSieveOptions(
            self.managesieve,
            self.managesieve_plain_login,
            self.managesieve_connections_max,
            self.managesieve_connections_per_user_max,
            self.managesieve_connections_per_address_max,
        )
        if self.managesieve_options and separate != _MANAGESIEVE:
            raise ValueError(
                "managesieve_options cannot be combined with the separate fields for ManageSieve"
            )
        return self.managesieve_options or separate


class Gateway:
    """A gateway that serves connections from `start` until `stop`.

    The caller owns the store client and must close it.
    """

    def __init__(self, mail: AsyncClient, options: GatewayOptions) -> None:
        self._client, self._options = mail, options
        self._readiness = ReadinessProbe(mail)
        overrides = AddressOverrides(
            options.domains, options.recipient_delimiter, options.share_across_domains
        )
        self._domains = DomainCache(mail, overrides, lists_changes=True)
        self._gate = RestoreGate(mail, self._domains)
        self._tasks: list[asyncio.Task[None]] = []
        self._learning: SpamLearning | None = None
        self._imap_server: ImapServer | None = None
        self._jmap_server: JmapServer | None = None
        self._metrics = GatewayMetrics(options.registry)
        export_task_metrics(options.registry)
        self._imap, self._managesieve = (
            options.get_imap_options(),
            options.get_managesieve_options(),
        )
        pool_limits = {
            "imap": self._imap.connections_max,
            "managesieve": self._managesieve.connections_max,
            "pop3": options.pop3.connections_max,
            "jmap": options.jmap.connections_max,
            "mta": options.connections_max,
        }
        tls = options.tls.context if options.tls is not None else None
        self._listeners = ListenerGroup(
            pool_limits, self._metrics, tls, reuse_port=options.reuse_port, proxy=options.proxy
        )
        self._grpc = GrpcListener(options.grpc, options.registry) if options.grpc else None
        self._sessions = SessionRegistry()
        self._session_control = SessionControl(mail, self._sessions)
        self._sessions.add_observer(options.mail_log.observe_session)
        self._admission = GatewayAdmission()
        self._spools = SpoolBudget(options.mails_max)  # LMTP and APPEND share one budget.
        self._filtering = options.filtering or FilterOptions(options.name)
        self._queue = WorkQueue(mail, self._metrics, self._filtering.log_name, self._gate)
        self._queue.register(MOVE_KIND, PendingMoveHandler(mail), QueuePolicy())
        outgoing = options.outgoing or OutgoingPolicy(options.name)
        self._outbox = Outbox(self._queue, self._spools, outgoing, options.smtp_relay)
        self._limiter = SendingLimiter(mail)
        self._filter = MailFilter(
            mail, self._filtering, self._outbox, self._spools, self._metrics, self._limiter
        )

    async def start(self) -> Mapping[str, str]:
        """Open the configured listeners, and return the address of each by listener name.

        Raises OSError if an address cannot be bound.
        """
        options = self._options
        self._tasks.append(start_task(self._readiness.declare_task(PROBE_INTERVAL_S)))
        if options.tls is not None:
            self._tasks.append(start_task(options.tls.declare_task(PROBE_INTERVAL_S)))
        self._start_periodic("global scripts", self._filter.reload_if_changed, PROBE_INTERVAL_S)
        domains = [*options.domains, *options.logins.recipient_domains]
        recipients = ExternalRecipients(
            options.logins.external_backends,
            domains,
            self._metrics,
            get_table=lambda: self._domains.table,
        )
        addresses = create_resolver(self._client, self._domains, recipients, gate=self._gate)
        logins = LoginManager(
            self._client,
            addresses,
            self._record_login,
            options=options.logins,
            metrics=self._metrics,
        )
        tls = options.tls.context if options.tls is not None else None
        spools = self._spools
        if options.rspamd is not None:
            self._learning = SpamLearning(
                self._client, self._queue, options.rspamd, self._metrics, self._filtering.log_name
            )
        lessons = self._learning.recorder if self._learning else None
        imap = self._imap_server = ImapServer(
            self._client,
            logins,
            self._imap,
            self._metrics,
            spools,
            lessons=lessons,
            sessions=self._sessions,
            watching=self._session_control.watching,
            sharing=self._domains,
            admission=self._admission,
        )
        warnings = QuotaWarnings(
            self._client,
            options.name,
            options.quota_warning_percentages,
            self._metrics,
            exceed_quota=options.quota_grace != NO_GRACE,
        )
        local_delivery = LocalDelivery(
            self._client,
            addresses,
            spools,
            self._metrics,
            quota_warnings=warnings,
            mail_filter=self._filter,
            mail_log=options.mail_log,
            default_mailboxes=DefaultMailboxes(self._client)
            if self._imap.default_mailboxes
            else None,
            notifier=SuccessNotifier(self._client, self._outbox),
            quota_grace=options.quota_grace,
            outbox=self._outbox,
        )
        self._outbox.check.senders = SenderRules(self._client, addresses)
        register_submission_handlers(self._outbox, local_delivery, addresses, self._metrics)
        lmtp = Lmtp(
            self._client,
            addresses,
            options.name,
            spools,
            delivery=local_delivery,
            admission=self._admission,
        )
        sending_limit = SendingLimitPolicy(self._limiter, addresses, self._metrics, self._admission)
        policy = QuotaPolicyServer(
            addresses,
            options.over_quota_action,
            self._metrics,
            grace=options.quota_grace,
            is_grace_enabled=partial(is_grace_enabled, self._client),
            admission=self._admission,
            limit_sending=sending_limit.decide,
        )
        pop3 = Pop3Server(
            self._client,
            logins,
            options.pop3,
            tls,
            self._metrics,
            sessions=self._sessions,
            admission=self._admission,
        )
        managesieve = ManageSieveServer(
            self._client,
            logins,
            self._managesieve,
            tls,
            self._metrics,
            sessions=self._sessions,
            sieve_limits=self._filtering.limits,
            admission=self._admission,
        )
        list_delegates = partial(list_delegated_senders, self._client)
        maps = SocketmapServer(
            addresses,
            list_delegates,
            admission=self._admission,
            has_external_users=any(each.knows_recipients for each in recipients.backends),
            is_outside_recipient=options.is_outside_recipient,
            fallback_postmaster=options.fallback_postmaster,
        )
        self._outbox.sender_check.find_senders = partial(
            addresses.find_senders, list_delegates=list_delegates
        )
        listeners: Mapping[str, tuple[str, ConnectionHandler]] = {
            "imaps": (self._imap.tls_address, imap.serve),
            "imap": (self._imap.address, imap.serve),
            "pop3s": (options.pop3.tls_address, pop3.serve),
            "pop3": (options.pop3.address, pop3.serve),
            "managesieve": (self._managesieve.address, managesieve.serve),
            "lmtp": (options.lmtp, lmtp.serve),
            "postfix_maps": (options.postfix_maps, maps.serve),
            "postfix_sasl": (options.postfix_sasl, SaslServer(logins).serve),
            **self._create_jmap_listeners(logins, addresses),
            "postfix_policy": (options.postfix_policy, policy.serve),
        }
        bound_addresses = dict(await self._listeners.open(listeners))
        if self._grpc is not None:
            servicers: list[object] = [
                SubmissionServicer(
                    self._client, addresses, self._queue, has_relay=self._outbox.has_relay
                ),
                DeliveryServicer(local_delivery, self._client.session),
                IdentityServicer(
                    self._client, addresses, logins, default_mailboxes=self._imap.default_mailboxes
                ),
                ProvisioningServicer(addresses, options.logins.master_users),
            ]
            bound_addresses["grpc"] = await self._grpc.start(servicers)
        delivery = GatewayDelivery(
            has_lmtp=bool(options.lmtp),
            has_smtp_relay=self._outbox.has_relay,
            time_zone=str(self._filtering.time_zone),
        )
        self._session_control.start(
            [address for address, _ in listeners.values()],
            options.domains,
            delivery,
            grpc_address=self._grpc.advertise_address if self._grpc else "",
            grpc_client=self._grpc.client if self._grpc else None,
        )
        self._session_control.sweep_groups(logins.groups)
        self._queue.start()
        if self._jmap_server is not None:
            self._jmap_server.start()
        self._start_periodic("domains", self._follow_domains, DOMAINS_INTERVAL_S)
        if options.publish_address_settings:
            publish = partial(publish_settings, self._client, self._domains.table.overrides)
            self._start_periodic("address settings", publish, math.inf)
        return bound_addresses

    def _create_jmap_listeners(
        self, logins: LoginManager, addresses: AddressResolver
    ) -> dict[str, tuple[str, ConnectionHandler]]:
        options = self._options.jmap
        if not options.address and not options.tls_address:
            return {}
        # The server needs aiohttp, which is optional.
        from mailraft.gateway.jmap.core.user import JmapServices  # noqa: PLC0415
        from mailraft.gateway.jmap.server import JmapServer  # noqa: PLC0415

        has_relay = self._outbox.has_relay
        services = JmapServices(
            self._client,
            logins,
            addresses,
            Submitter(self._client, addresses, self._queue.notify, has_relay=has_relay),
            self._learning.recorder if self._learning else None,
            str(self._filtering.time_zone),
            self._imap.default_mailboxes,
            self._create_push_sender(),
        )
        server = JmapServer(
            services, options, self._sessions, self._spools, self._metrics, self._admission
        )
        self._jmap_server = server
        return {
            "jmaps": (options.tls_address, server.serve),
            "jmap": (options.address, server.serve),
        }

    def _create_push_sender(self) -> PushSender | None:
        options = self._options.jmap
        if not options.push_services:
            return None
        # The sender needs the libraries for Web Push, which are optional.
        from mailraft.gateway.jmap.subscriptions.sender import PushSender  # noqa: PLC0415

        # The operator of a push service learns from this whom to contact (RFC 8292 section 2.1).
        # Apple's service refuses a name that is not public, such as that of a Kubernetes pod.
        domain = next(iter(self._options.domains), self._options.name)
        contact = f"mailto:postmaster@{ascii_domain(domain)}"
        return PushSender(self._client, options.push_services, contact, self._metrics)

    def checks(self) -> Mapping[str, str]:
        """Return the failure reason of each readiness check by name, or "" for a check that
        passes.
        """
        failure = self._readiness.failure
        if not failure and self._domains.failure is not None and not self._domains.is_loaded:
            failure = f"the domains cannot be read: {self._domains.failure}"
        if self._grpc is None:
            return {"cluster": failure}
        grpc_failure = self._grpc.find_failure(is_registered=self._session_control.is_registered)
        return {"cluster": failure, "grpc": grpc_failure}

    def describe_relay_problem(self) -> str:
        """Return the problem with the SMTP relay that needs the operator, or an empty string."""
        sender = self._outbox.sender
        return "" if sender is None else sender.health.describe_problem()

    async def is_hosted(self, domain: str) -> bool:
        """Return whether the cluster hosts a domain. Raises MailraftError if that is unknown."""
        await self._gate.check()
        if (await self._domains.read()).is_hosted(domain):
            return True
        await self._gate.confirm_absence()
        return False

    def _record_login(self, attempt: LoginAttempt) -> None:
        self._metrics.logins.labels(attempt.listener, attempt.outcome).inc()
        self._options.mail_log.record_login(attempt)
        self._options.audit(attempt)
        if attempt.user is not None:
            self._session_control.last_logins.record(attempt.user)

    def _start_periodic(
        self, name: str, run_round: Callable[[], Coroutine[Any, Any, None]], interval_s: float
    ) -> None:
        task = BackgroundTask(
            name, run_round, interval_s=interval_s, on_failure=OnFailure.RETRY, first_delay_s=0
        )
        self._tasks.append(start_task(task))

    async def _follow_domains(self) -> None:
        """Keep the domains current while no mail arrives, and end suspended users' sessions."""
        with suppress(MailraftError):  # The readiness check reports this.
            self._session_control.end_suspended_sessions(await self._domains.read())

    async def stop(self, grace_s: float) -> None:
        """Stop accepting connections, and close those that are still open after `grace_s`
        seconds.
        """
        for task in self._tasks:
            task.cancel()
        queue_stopped = asyncio.create_task(self._queue.stop(grace_s))
        if self._jmap_server is not None:
            self._jmap_server.drain()
        closing = [self._listeners.close(grace_s)]
        if self._grpc is not None:
            closing.append(self._grpc.stop(grace_s))
        await asyncio.gather(*closing)
        await queue_stopped
        self._outbox.close()
        if self._jmap_server is not None:
            await self._jmap_server.close()
        if self._learning is not None:
            await self._learning.close()
        self._filter.close()
        self._gate.close()
        self._domains.close()
        for backend in self._options.logins.external_backends:
            await backend.close()
        await self._session_control.close()
        if self._grpc is not None:
            await self._grpc.client.close()
        if self._imap_server is not None:
            await self._imap_server.close()
