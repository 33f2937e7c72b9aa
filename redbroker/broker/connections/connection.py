"""One client connection: receives requests, and sends the responses in the same order.

    socket -> FrameReader -> _waiting -> _slots (at most requests_in_flight_max, in arrival order)
    socket <- writelines  <- responses at the head of _slots, all complete ones in one call

As in Kafka, a request begins when the responses to all earlier ones are sent, so that it sees their changes. Produce
requests are an exception: several run at the same time, share a round trip to Redis, and append in order.

`update_reading` pauses the socket if there are too many open requests, if the client does not read its responses, or if
the frames of all connections need too much memory (`FrameBudget`). So every client has a limit, whatever it sends.
"""

from __future__ import annotations

import asyncio
import logging
from collections import deque
from collections.abc import Callable
from functools import partial
from itertools import islice
from typing import Any, cast

from redbroker.broker.connections.frames import Frame, FrameReader
from redbroker.broker.dispatch import Request, read_request, respond
from redbroker.broker.listeners import Listener
from redbroker.broker.logins.login import CLOSE_S, FRAME_BYTES_MAX, Login
from redbroker.broker.repeated.fetch import FETCH, follow
from redbroker.broker.repeated.learned_requests import LearnedRequests, Repetition
from redbroker.broker.request_context import Broker
from redbroker.broker.session import CloseConnection, Session
from redbroker.broker.state.connection_state import ConnectionState
from redbroker.broker.state.frame_budget import FRAME_OVERHEAD_BYTES, FrameBudget

OBJECTS_FACTOR = 32
"""A large request without records counts as this many times its size, because its objects need more memory."""
REPEATED_AT_ONCE = 64
"""How many repeated Produce requests share a script call and a response."""
OPEN_BYTES = 3 << 20
"""With so many records in open requests, no more are received. On the way to Redis, all other clients wait for them."""
WRITE_BUFFER_BYTES = 262_144
"""If more bytes wait to be sent, the client does not read its responses."""


class Slot:
    """One open request, or several that repeat an earlier one, in the order of the responses."""

    __slots__ = (
        "abandoned",
        "begun",
        "closes",
        "complete",
        "held_bytes",
        "pipelined",
        "repetition",
        "request",
        "requests",
        "segments",
        "task",
    )

    def __init__(self, request: Request | None, held_bytes: int, requests: int = 1) -> None:
        self.request = request
        self.requests = requests
        self.pipelined = request is not None and request.api.pipelined
        self.held_bytes = held_bytes
        self.segments: list[Any] | None = None
        self.begun = False
        self.abandoned = False
        self.complete = False
        self.closes = False
        self.task: asyncio.Task[None] | None = None
        self.repetition: Repetition | None = None  # instead of a task


class ClientConnection(asyncio.BufferedProtocol):
    """The protocol object of one accepted socket. Only the event loop's thread uses it.

    `scratch` is the receive buffer that all connections share. `admit` returns False if the client may not connect.
    `seat` returns False if there are too many clients: it is called when the `session` says who the client is. `forget`
    is called when the client has disconnected. Each request uses the `session` of the time when it began.

    On a listener that requires a login, requests begin one by one until the client has logged in.
    """

    __slots__ = (
        "_admit",
        "_broker",
        "_budget",
        "_delivered",
        "_delivered_s",
        "_due",
        "_flush_due",
        "_forget",
        "_frame_began_s",
        "_in_flight_max",
        "_learned",
        "_listener",
        "_loop",
        "_lost",
        "_muted",
        "_open",
        "_open_bytes",
        "_reader",
        "_reading",
        "_received_s",
        "_released_bytes",
        "_scratch",
        "_seat",
        "_settings",
        "_slots",
        "_state",
        "_transport",
        "_waiting",
        "_write_paused",
        "_written",
        "closing",
        "login",
        "session",
    )

    def __init__(
        self,
        broker: Broker,
        listener: Listener,
        scratch: memoryview,
        budget: FrameBudget,
        admit: Callable[[ClientConnection], bool],
        seat: Callable[[ClientConnection], bool],
        forget: Callable[[ClientConnection], None],
    ) -> None:
        self._broker = broker
        self._listener = listener
        self._settings = broker.settings
        self._scratch = scratch
        self._budget = budget
        self._admit = admit
        self._seat = seat
        self._forget = forget
        self._loop = asyncio.get_running_loop()
        self._reader = FrameReader(scratch, broker.settings.frame_bytes_max)
        self._slots: deque[Slot] = deque()
        # the requests in `_slots`, and the size of those with records
        self._open = 0
        self._open_bytes = 0
        self._due: deque[Slot] = deque()  # the last of _slots: they wait for earlier responses
        self._state = ConnectionState()
        self._waiting: deque[Frame | CloseConnection] = deque()
        self._learned = LearnedRequests(broker)
        self._transport: asyncio.Transport = cast("asyncio.Transport", None)
        self._reading = True
        self._write_paused = False
        self._flush_due = False
        self._released_bytes = 0  # of complete requests, not yet subtracted from the budget
        self._lost = False
        self._muted: asyncio.TimerHandle | None = None  # until it fires, no request is received or begun (KIP-219)
        # bytes given to the transport, and those that the client received
        self._written = 0
        self._delivered = 0
        self._received_s = self._delivered_s = self._frame_began_s = self._loop.time()
        self.closing = False
        self.session = Session("local", listener=listener.name)
        self.login: Login | None = None
        self._in_flight_max = broker.settings.requests_in_flight_max

    def __repr__(self) -> str:
        session = self.session
        state = "lost" if self._lost else "closing" if self.closing else "reading" if self._reading else "paused"
        return (
            f"<ClientConnection of {session.principal} from {session.host} to {session.listener}: {state},"
            f" {self._open} open requests, {len(self._waiting)} waiting>"
        )

    # --- calls of the transport -------------------------------------------------------------------------------

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Accept the client, or close the connection if there are too many."""
        self._transport = cast("asyncio.Transport", transport)
        peer = transport.get_extra_info("peername")
        host = str(peer[0]) if isinstance(peer, tuple) else "local"
        if self._listener.requires_login:
            self.login = Login(self._broker.logins, self._listener, host, self._logged_in)
            self._in_flight_max = 1
            self._reader.frame_bytes_max = FRAME_BYTES_MAX
        self.session = Session(host, listener=self._listener.name)
        if not self._admit(self) or not self._identify() or not (self.login or self._seat(self)):
            self.closing = True
            self._transport.abort()
            return
        self._transport.set_write_buffer_limits(high=WRITE_BUFFER_BYTES)
        self._loop.call_soon(self.update_reading)  # uvloop starts reading after this function, even if it was paused

    def get_buffer(self, sizehint: int) -> memoryview:
        """Return the buffer for the next received bytes."""
        return self._reader.buffer()

    def buffer_updated(self, nbytes: int) -> None:
        """Process received bytes: begin the requests that are complete."""
        if self.closing:
            return
        self._received_s = self._loop.time()
        self._broker.metrics.bytes_received += nbytes
        reader = self._reader
        before = reader.held_bytes
        frames = reader.received(nbytes)
        if before and reader.held_bytes == before and not frames:
            return  # a part of a large frame
        if frames or not before:
            self._frame_began_s = self._received_s
        self._waiting += frames
        self._budget.count(reader.held_bytes - before, sum(map(len, frames)) + FRAME_OVERHEAD_BYTES * len(frames))
        if reader.broken:
            self._waiting.append(CloseConnection("malformed", reader.broken))
        self._start_waiting()
        if self._open + len(self._waiting) >= self._in_flight_max or self._has_enough() or reader.broken:
            self.update_reading()

    def pause_writing(self) -> None:
        """Keep the responses and stop reading, because the client reads too slowly."""
        self._write_paused = True
        self.update_reading()
        self._budget.count_unread(self, self._transport.get_write_buffer_size(), self._loop.time())

    def resume_writing(self) -> None:
        """Continue, because the client has read its responses."""
        self._write_paused = False
        self._budget.count_unread(self, 0, self._loop.time())
        self._flush()

    def connection_lost(self, exc: Exception | None) -> None:
        """Cancel delayed requests. Others run to their end, so that no change remains incomplete.

        Of the frames without a slot, only Produce requests are processed, because a producer with acks=0 may disconnect
        after its last request. Responses to others would only cost time.
        """
        self._forget(self)
        self._state.end()
        self._budget.count_unread(self, 0, self._loop.time())
        self.closing = True
        self._lost = True
        self._write_paused = False
        self._drop_unfinished()
        self._cancel_delayed()
        self._flush()

    # --- calls of the server ----------------------------------------------------------------------------------

    @property
    def unfinished_bytes(self) -> int:
        """The memory that an incomplete frame needs."""
        return self._reader.held_bytes

    @property
    def held_bytes(self) -> int:
        """The memory that all frames need."""
        waiting = sum(len(frame) for frame in self._waiting if not isinstance(frame, CloseConnection))
        return self._reader.held_bytes + waiting + sum(slot.held_bytes for slot in self._slots)

    @property
    def holder(self) -> str:
        """See `Session.holder`."""
        return self.session.holder

    def stalled_s(self, now_s: float) -> float:
        """Return for how long the client has stopped inside a frame, or has not read its responses."""
        unread_bytes = self._transport.get_write_buffer_size()
        if not unread_bytes or self._written - unread_bytes != self._delivered:
            self._delivered = self._written - unread_bytes
            self._delivered_s = now_s
        within_frame_s = now_s - self._received_s if self._reading and self._reader.unfinished else 0.0
        return max(within_frame_s, now_s - self._delivered_s)

    def unfinished_s(self, now_s: float) -> float:
        """Return the age of an incomplete frame that needs memory."""
        return now_s - self._frame_began_s if self._reader.held_bytes else 0.0

    def idle_s(self, now_s: float) -> float:
        """Return for how long the client has sent nothing, or 0 if it waits for a response."""
        return 0.0 if self._slots or self._waiting else now_s - self._received_s

    def update_reading(self) -> None:
        """Pause or resume receiving. No other function decides this.

        During a login, the worker continues to read, to notice if the client disconnects: its login must not wait then.
        """
        logs_in = self.login is not None and not self.login.complete
        reading = not (
            self.closing
            or self._muted is not None
            or self._write_paused
            or self._broker.draining.is_set()
            or self._reader.broken
            or self._open + len(self._waiting) >= self._in_flight_max + logs_in
            or self._has_enough()
            or not self._budget.may_read(self)
        )
        if reading == self._reading or self._transport.is_closing():
            return
        self._reading = reading
        if reading:
            self._received_s = self._loop.time()
            self._transport.resume_reading()
        else:
            self._transport.pause_reading()

    def _has_enough(self) -> bool:
        """Whether it has `OPEN_BYTES`, or an eighth while all connections have twice as many."""
        own = self._open_bytes
        return own >= OPEN_BYTES or (8 * own >= OPEN_BYTES and self._budget.complete_bytes >= 2 * OPEN_BYTES)

    def drain(self) -> None:
        """Stop reading, and close the connection after the response to the last open request."""
        if self._muted is not None:
            self._muted.cancel()
            self._unmute()
        self.update_reading()
        self._flush()

    def close(self, reason: str) -> None:
        """Close the connection now. The metrics count `reason`."""
        if not self._lost:
            self._broker.metrics.closed(reason)
            self._transport.abort()

    # --- requests ---------------------------------------------------------------------------------------------

    def _start_waiting(self) -> None:
        """Decode the received requests, as many as the limit allows, and begin those that need not wait."""
        while self._waiting and self._open < self._in_flight_max and (self._muted is None or self._lost):
            if self._learned.produces and not self._due and self._repeat():
                continue
            frame = self._waiting.popleft()
            if isinstance(frame, CloseConnection):
                self._close_after_responses(frame)
                return
            held = len(frame) + FRAME_OVERHEAD_BYTES
            try:
                if self.login is not None:
                    self.login.check(frame)
                request = read_request(frame, self._settings.control_frame_bytes_max)
            except CloseConnection as reason:
                self._budget.count(0, -held)
                self._close_after_responses(reason)
                return
            if self._lost and not request.api.pipelined:
                self._budget.count(0, -held)
                continue
            if request.large:
                self._budget.count(0, held * (OBJECTS_FACTOR - 1))
                held *= OBJECTS_FACTOR
            slot = Slot(request, held)
            self._slots.append(slot)
            self._open += 1
            self._open_bytes += held * slot.pipelined
            self._due.append(slot)
        if self._due:
            self._begin_due()

    def _begin_due(self) -> None:
        """Begin the oldest request. If it is a Produce request, also begin the Produce requests directly behind it."""
        while self._due and not self._write_paused and (self._muted is None or self._lost):
            slot = self._due[0]
            oldest = self._slots[0]
            if slot is not oldest and not (slot.pipelined and oldest.pipelined):
                return
            request = self._due.popleft().request
            assert request is not None
            may_follow = request.api is FETCH and not slot.abandoned and (self.login is None or self.login.valid)
            if may_follow and (following := follow(self._broker, request, self.session)):
                self._begin_short(slot, following)
            else:
                slot.task = self._loop.create_task(self._process(slot, request))

    def _repeat(self) -> bool:
        """Begin the next requests without a task if they repeat an earlier one. Return False to read one in full.

        Several calls of `buffer_updated` can follow each other. Then the task of an earlier request has not begun yet.
        """
        slots = self._slots
        waiting = self._waiting
        if slots and not (slots[0].pipelined and slots[-1].begun):
            return False
        if self._write_paused or isinstance(waiting[0], CloseConnection):
            return False
        if self.login is not None and not self.login.valid:
            return False
        frames: list[Any] = list(islice(waiting, min(self._in_flight_max - self._open, REPEATED_AT_ONCE)))
        repetition = self._learned.find(frames, self._state.append_order)
        if repetition is None:
            return False
        count = repetition.requests
        slot = Slot(None, count * FRAME_OVERHEAD_BYTES + sum(map(len, frames[:count])), count)
        for _ in range(count):
            waiting.popleft()
        slots.append(slot)
        self._open += count
        self._open_bytes += slot.held_bytes * repetition.pipelined
        self._begin_short(slot, repetition)
        return True

    def _begin_short(self, slot: Slot, repetition: Repetition) -> None:
        slot.repetition = repetition
        slot.pipelined = repetition.pipelined
        slot.begun = True
        repetition.begin(partial(self._repeated, slot, repetition))

    def _repeated(self, slot: Slot, repetition: Repetition, result: Any) -> None:
        """Respond to the requests of `_begin_short`, or run the request as any other now."""
        slot.repetition = None
        try:
            slot.segments = repetition.respond(result)
            if slot.segments is None:
                assert slot.request is not None
                slot.begun = False
                slot.task = self._loop.create_task(self._process(slot, slot.request))
                return
        except BaseException:
            slot.closes = True
            self._complete(slot)
            raise
        self._complete(slot)

    async def _process(self, slot: Slot, request: Request) -> None:
        """Run one request. Its slot is complete afterwards, even after an error."""
        slot.begun = True
        try:
            if slot.abandoned:
                return
            if self.login is not None:
                self.login.check_session(request.api.key)
            slot.segments = await respond(request, self._broker, self.session, self._state, self.login)
            slot.closes = request.closes
            if request.throttle_ms:
                self._mute(request.throttle_ms / 1_000)
            elif slot.pipelined:
                self._learned.learn(request, self.session)
        except CloseConnection as reason:
            slot.closes = True
            self._count_closed(reason)
        except asyncio.CancelledError:
            pass  # the client has disconnected
        except BaseException:
            slot.closes = True
            raise
        finally:
            self._complete(slot)

    def _complete(self, slot: Slot) -> None:
        slot.complete = True
        slot.request = None
        slot.task = None
        slot.repetition = None
        self._released_bytes += slot.held_bytes
        if not self._flush_due:
            if len(self._slots) == 1:  # a single response is sent at once, several together after this iteration
                self._flush()
            else:
                self._flush_due = True
                self._loop.call_soon(self._flush)

    def _identify(self) -> bool:
        """Use the principal of the client's certificate, if it has one. Return False if the rules reject it."""
        certificates = self._broker.client_certificates
        if certificates is None or self._listener.client_auth == "none" or self.login is not None:
            return True
        try:
            certificate = self._transport.get_extra_info("ssl_object").getpeercert(binary_form=True)
            self.session = certificates.session(self.session, certificate)
        except CloseConnection as reason:
            self._count_closed(reason)
            return False
        return True

    def _logged_in(self, session: Session) -> None:
        """Use this session for all later requests."""
        self.session = session
        self._in_flight_max = self._settings.requests_in_flight_max
        self._learned.forget()
        self._reader.frame_bytes_max = self._settings.frame_bytes_max
        if not self._seat(self):
            self._transport.abort()  # an error would say that the password is wrong

    def _mute(self, pause_s: float) -> None:
        """Stop reading for this time. The client should pause (KIP-219), but some clients do not support this."""
        if self._broker.draining.is_set():
            return  # received requests must not wait
        if self._muted is not None:
            if self._muted.when() >= self._loop.time() + pause_s:
                return  # an earlier response has a longer pause
            self._muted.cancel()
        self._muted = self._loop.call_later(pause_s, self._unmute)
        self.update_reading()

    def _unmute(self) -> None:
        self._muted = None
        self._start_waiting()
        self.update_reading()

    def _close_after_responses(self, reason: CloseConnection) -> None:
        """Drop the received frames, and close the connection after the responses to all earlier requests."""
        self._count_closed(reason)
        self.closing = True
        self._drop_waiting()
        self._drop_unfinished()
        self._cancel_delayed()  # the worker does not read any more, so it would not notice if the client disconnects
        slot = Slot(None, 0, 0)
        slot.complete = True
        slot.closes = True
        self._slots.append(slot)
        self.update_reading()
        if not self._flush_due:
            self._flush_due = True
            self._loop.call_soon(self._flush)

    def _cancel_delayed(self) -> None:
        """Cancel the requests that wait for an event."""
        for slot in list(self._slots):
            if slot.repetition is not None and slot.repetition.cancel():
                self._complete(slot)
            elif slot.request is not None and slot.request.api.delayable:
                slot.abandoned = True
                if slot.begun and slot.task is not None:  # a task that has not begun would skip its `finally`
                    slot.task.cancel()

    def _drop_waiting(self) -> None:
        """Drop the frames without a slot."""
        dropped = [frame for frame in self._waiting if not isinstance(frame, CloseConnection)]
        self._waiting.clear()
        self._budget.count(0, -sum(len(frame) + FRAME_OVERHEAD_BYTES for frame in dropped))

    def _drop_unfinished(self) -> None:
        """Drop an incomplete frame. This connection receives nothing more."""
        held = self._reader.held_bytes
        self._reader = FrameReader(self._scratch, 0)
        self._budget.count(-held, 0)

    def _count_closed(self, reason: CloseConnection) -> None:
        self._broker.metrics.closed(reason.reason)
        key = (self.session.holder, reason.reason)
        message = "The connection from %s is closed: %s."
        self._broker.closed_log.add(key, logging.INFO, message, self.session.host, reason)

    # --- responses --------------------------------------------------------------------------------------------

    def _flush(self) -> None:
        """Send the complete responses at the head of the slots, then begin the requests that waited for them."""
        self._flush_due = False
        if self._released_bytes:
            self._budget.count(0, -self._released_bytes)
            self._released_bytes = 0
        segments: list[Any] = []
        while self._slots and self._slots[0].complete and not self._write_paused:
            slot = self._slots.popleft()
            self._open -= slot.requests
            self._open_bytes -= slot.held_bytes * slot.pipelined
            if slot.segments:
                segments += slot.segments
            if slot.closes:
                self._write(segments)
                self._end()
                return
        self._write(segments)
        if self._waiting or self._due:
            self._start_waiting()
        if self._broker.draining.is_set() and not self._slots and not self._waiting:
            self._end()
            return
        if not self._reading:
            self.update_reading()

    def _write(self, segments: list[Any]) -> None:
        if segments and not self._lost:
            nbytes = sum(map(len, segments))
            self._written += nbytes
            self._broker.metrics.bytes_sent += nbytes
            self._transport.writelines(segments)

    def _end(self) -> None:
        """Close the connection after the sent bytes have left. Do not wait for open requests, and begin no others."""
        self.closing = True
        self._drop_waiting()
        self._budget.count(0, -sum(slot.held_bytes for slot in self._due))
        self._due.clear()
        if self.login is not None and self.login.failed:
            self._loop.call_later(CLOSE_S, self._transport.close)
        else:
            self._transport.close()
