"""One client connection: receives requests, and sends the responses in the same order.

    socket -> FrameReader -> _waiting_frames -> _slots (at most requests_in_flight_max, in arrival order)
    socket <- writelines  <- responses at the head of _slots, all complete ones in one call

As in Kafka, a request begins when the responses to all earlier ones are sent, so that it sees their changes. Produce
requests are an exception ("pipelined"): several run at the same time, share a round trip to Redis, and append in order.

Most requests run in a task of their own. The most frequent ones take a fast path without a task (`repeated/`).

`update_reading` pauses the socket if there are too many open requests, if the client does not read its responses, or if
the frames of all connections need too much memory (`FrameBudget`). So every client has a limit, whatever it sends.
"""

import asyncio
import logging
from collections import deque
from collections.abc import Callable
from functools import partial
from itertools import islice
from typing import Any, cast

from redbroker.base.background import start_own_task
from redbroker.broker.connections.frames import REQUEST_BYTES_MIN, Frame, FrameReader
from redbroker.broker.dispatch import Request, read_bare_token, read_request, respond
from redbroker.broker.logins.login import CLOSE_S, FRAME_BYTES_MAX, Login
from redbroker.broker.old_clients import ClientTooOld
from redbroker.broker.repeated.fetch import FETCH, try_follow
from redbroker.broker.repeated.learned_requests import LearnedRequests, Repetition
from redbroker.broker.request_context import Broker
from redbroker.broker.session import CloseConnection, Session
from redbroker.broker.state.connection_state import ConnectionState
from redbroker.broker.state.frame_budget import FRAME_OVERHEAD_BYTES, FrameBudget
from redbroker.security.listeners import Listener

OBJECTS_FACTOR = 32
"""A large request without records counts as this many times its size, because its objects need more memory."""
REPEATED_AT_ONCE = 64
"""How many repeated Produce requests share a script call and a response."""
OPEN_BYTES_MAX = 3 << 20
"""With so many records in open requests, no more are received. On the way to Redis, all other clients wait for them."""
WRITE_BUFFER_BYTES = 262_144
"""If more bytes wait to be sent, the client does not read its responses."""


class RequestSlot:
    """The position of a request in the order of the responses, from its decoding until its response is sent.

    One slot can also stand for several Produce requests that the fast path runs together without decoding them, because
    they repeat an earlier request with other batches for its topic. Its `request` is None then.
    """

    __slots__ = (
        "closes",
        "has_begun",
        "held_bytes",
        "is_abandoned",
        "is_complete",
        "pipelined",
        "repetition",
        "request",
        "request_count",
        "segments",
        "task",
    )

    def __init__(self, request: Request | None, held_bytes: int, request_count: int = 1) -> None:
        self.request = request
        self.request_count = request_count
        # Only Produce requests are pipelined: they may begin while earlier Produce requests are still running.
        self.pipelined = request is not None and request.api.pipelined
        self.held_bytes = held_bytes  # its memory, as counted in the `FrameBudget`
        self.segments: list[Any] | None = None  # the response
        self.has_begun = False
        self.is_abandoned = False  # the connection ends, so the request must not wait for an event
        self.is_complete = False
        self.closes = False  # the connection ends after the response
        self.task: asyncio.Task[None] | None = None
        self.repetition: Repetition | None = None  # what runs the request on the fast path, which has no task


class ClientConnection(asyncio.BufferedProtocol):
    """The protocol object of one accepted socket. Only the event loop's thread uses it.

    `scratch` is the receive buffer that all connections share. `admit` returns False if the client may not connect.
    `assign_slot` is called when the `session` says who the client is, and returns False if there are too many clients.
    `forget` is called when the client has disconnected. Each request uses the `session` of the time when it began.

    On a listener that requires a login, requests begin one by one until the client has logged in.
    """

    __slots__ = (
        "_admit",
        "_assign_slot",
        "_broker",
        "_budget",
        "_delivered_bytes",
        "_delivered_s",
        "_forget",
        "_frame_began_s",
        "_in_flight_max",
        "_is_flush_scheduled",
        "_is_lost",
        "_is_reading",
        "_learned",
        "_listener",
        "_loop",
        "_mute_timer",
        "_open_produce_bytes",
        "_open_request_count",
        "_reader",
        "_received_s",
        "_released_bytes",
        "_scratch",
        "_settings",
        "_slots",
        "_state",
        "_transport",
        "_unstarted_slots",
        "_waiting_frames",
        "_write_paused",
        "_written_bytes",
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
        assign_slot: Callable[[ClientConnection], bool],
        forget: Callable[[ClientConnection], None],
    ) -> None:
        self._broker = broker
        self._listener = listener
        self._settings = broker.settings
        self._scratch = scratch
        self._budget = budget
        self._admit = admit
        self._assign_slot = assign_slot
        self._forget = forget
        self._loop = asyncio.get_running_loop()
        self._reader = FrameReader(scratch, broker.settings.frame_bytes_max)
        self._slots: deque[RequestSlot] = deque()
        self._open_request_count = 0  # the requests in `_slots`
        self._open_produce_bytes = 0  # the size of the Produce requests among them
        self._unstarted_slots: deque[RequestSlot] = deque()  # the last of `_slots`: they wait for earlier responses
        self._state = ConnectionState()
        self._waiting_frames: deque[Frame | CloseConnection] = deque()
        self._learned = LearnedRequests(broker, self._state)
        self._transport: asyncio.Transport = cast("asyncio.Transport", None)
        self._is_reading = True
        self._write_paused = False
        self._is_flush_scheduled = False
        self._released_bytes = 0  # of complete requests, not yet subtracted from the budget
        self._is_lost = False
        self._mute_timer: asyncio.TimerHandle | None = None  # until it fires, no request is received or begun (KIP-219)
        self._written_bytes = 0  # given to the transport
        self._delivered_bytes = 0  # received by the client
        now_s = self._loop.time()
        self._received_s = now_s
        self._delivered_s = now_s
        self._frame_began_s = now_s
        self.closing = False
        self.session = Session("local", listener=listener.name)
        self.login: Login | None = None
        self._in_flight_max = broker.settings.requests_in_flight_max

    def __repr__(self) -> str:
        session = self.session
        if self._is_lost:
            state = "lost"
        elif self.closing:
            state = "closing"
        elif self._is_reading:
            state = "reading"
        else:
            state = "paused"
        return (
            f"<ClientConnection of {session.principal} from {session.host} to {session.listener}: {state},"
            f" {self._open_request_count} open requests, {len(self._waiting_frames)} waiting>"
        )

    # --- calls of the transport -------------------------------------------------------------------------------

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Accept the client, or close the connection if there are too many or its certificate has no principal."""
        self._transport = cast("asyncio.Transport", transport)
        peer = transport.get_extra_info("peername")
        host = str(peer[0]) if isinstance(peer, tuple) else "local"
        if self._listener.requires_login:
            self.login = Login(self._broker.logins, self._listener, host, self._use_logged_in_session)
            self._in_flight_max = 1
            self._reader.frame_bytes_min = 0  # a bare token can be shorter than any request
            self._reader.frame_bytes_max = FRAME_BYTES_MAX
        self.session = Session(host, listener=self._listener.name)
        is_accepted = self._admit(self) and self._identify_by_certificate()
        if is_accepted and self.login is None:  # a client that must log in gets its connection slot after the login
            is_accepted = self._assign_slot(self)
        if not is_accepted:
            self.closing = True
            self._transport.abort()
            return
        self._transport.set_write_buffer_limits(high=WRITE_BUFFER_BYTES)
        self._loop.call_soon(self.update_reading)  # uvloop starts reading after this function, even if it was paused

    def get_buffer(self, sizehint: int) -> memoryview:
        """Return the buffer for the next received bytes."""
        return self._reader.get_buffer()

    def buffer_updated(self, nbytes: int) -> None:
        """Process received bytes: begin the requests that are complete, and pause the socket if a limit is reached."""
        if self.closing:
            return
        self._received_s = self._loop.time()
        self._broker.metrics.bytes_received += nbytes
        reader = self._reader
        held_before = reader.held_bytes  # the buffer size of the incomplete frame, or 0 if there is none
        frames = reader.take_frames(nbytes)
        if held_before and reader.held_bytes == held_before and not frames:
            return  # the frame is still incomplete, and its buffer has not grown
        if frames or not held_before:  # if a frame is incomplete now, it has begun with these bytes
            self._frame_began_s = self._received_s
        self._waiting_frames += frames
        complete_bytes = sum(map(len, frames)) + FRAME_OVERHEAD_BYTES * len(frames)
        self._budget.add_frame_bytes(unfinished=reader.held_bytes - held_before, complete=complete_bytes)
        if reader.broken_reason:
            self._waiting_frames.append(CloseConnection("malformed", reader.broken_reason))
        self._decode_waiting_frames()
        request_count = self._open_request_count + len(self._waiting_frames)
        if request_count >= self._in_flight_max or self._is_at_produce_limit() or reader.broken_reason:
            self.update_reading()

    def pause_writing(self) -> None:
        """Keep the responses and stop reading, because the client reads too slowly."""
        self._write_paused = True
        self.update_reading()
        self._budget.set_unread_bytes(self, self._transport.get_write_buffer_size(), self._loop.time())

    def resume_writing(self) -> None:
        """Send the kept responses and read again, because the client has read the earlier ones."""
        self._write_paused = False
        self._budget.set_unread_bytes(self, nbytes=0, now_s=self._loop.time())
        self._flush()

    def connection_lost(self, exc: Exception | None) -> None:
        """Clean up after a disconnect, and cancel the requests that only wait for an event, such as new records.

        Other open requests run to their end, so that no change remains incomplete. Of the frames that are not decoded
        yet, only Produce requests are processed, because a producer with acks=0 may disconnect right after its last
        request. Processing the others would only cost time.
        """
        self._forget(self)
        # If the client itself has disconnected, other members may soon take over the work of its SDK members.
        self._state.note_lost(by_client=not self.closing and not self._broker.leaving)
        self._budget.set_unread_bytes(self, nbytes=0, now_s=self._loop.time())
        self.closing = True
        self._is_lost = True
        self._write_paused = False
        self._drop_unfinished_frame()
        self._cancel_delayed()
        self._flush()

    # --- calls of the server ----------------------------------------------------------------------------------

    @property
    def unfinished_bytes(self) -> int:
        """The memory that an incomplete frame needs."""
        return self._reader.held_bytes

    @property
    def held_bytes(self) -> int:
        """The memory that all frames of this connection need: the incomplete one, waiting ones, and open requests."""
        waiting_bytes = sum(len(frame) for frame in self._waiting_frames if not isinstance(frame, CloseConnection))
        open_bytes = sum(slot.held_bytes for slot in self._slots)
        return self._reader.held_bytes + waiting_bytes + open_bytes

    @property
    def user_or_machine(self) -> str:
        """The principal of the client, or without a login its machine."""
        return self.session.user_or_machine

    def measure_stall_s(self, now_s: float) -> float:
        """Return for how long the client is stuck: it sends no more of an incomplete frame, or reads no responses.

        The transport does not report when the client reads. So each call stores how many bytes were delivered so far,
        and the next call checks whether that number has changed.
        """
        unread_bytes = self._transport.get_write_buffer_size()
        delivered_bytes = self._written_bytes - unread_bytes
        if not unread_bytes or delivered_bytes != self._delivered_bytes:
            self._delivered_bytes = delivered_bytes
            self._delivered_s = now_s
        awaits_rest_of_frame = self._is_reading and self._reader.has_unfinished_frame
        not_sending_s = now_s - self._received_s if awaits_rest_of_frame else 0.0
        not_reading_s = now_s - self._delivered_s
        return max(not_sending_s, not_reading_s)

    def measure_frame_age_s(self, now_s: float) -> float:
        """Return the age of the incomplete frame, or 0 if there is none that needs memory."""
        return now_s - self._frame_began_s if self._reader.held_bytes else 0.0

    def measure_idle_s(self, now_s: float) -> float:
        """Return for how long the client has sent nothing, or 0 if it waits for a response."""
        return 0.0 if self._slots or self._waiting_frames else now_s - self._received_s

    def update_reading(self) -> None:
        """Pause or resume receiving. No other function decides this.

        During a login, one more request than usual may be received. So the socket is not paused while the login runs,
        and the worker notices if the client disconnects, and can cancel the login.
        """
        request_count_max = self._in_flight_max
        if self.login is not None and not self.login.complete:
            request_count_max += 1
        should_read = not (
            self.closing
            or self._mute_timer is not None  # the client is throttled
            or self._write_paused
            or self._broker.draining.is_set()
            or self._reader.broken_reason
            or self._open_request_count + len(self._waiting_frames) >= request_count_max
            or self._is_at_produce_limit()
            or not self._budget.may_read(self)
        )
        if should_read == self._is_reading or self._transport.is_closing():
            return
        self._is_reading = should_read
        if should_read:
            self._received_s = self._loop.time()
            self._transport.resume_reading()
        else:
            self._transport.pause_reading()

    def _is_at_produce_limit(self) -> bool:
        """Return True if the open Produce requests are so large that the connection should receive no more.

        The limit is `OPEN_BYTES_MAX`. A busy worker allows only an eighth of that. It is busy while the complete
        requests of all its connections need at least twice `OPEN_BYTES_MAX`.
        """
        if self._open_produce_bytes >= OPEN_BYTES_MAX:
            return True
        worker_is_busy = self._budget.complete_bytes >= 2 * OPEN_BYTES_MAX
        return worker_is_busy and 8 * self._open_produce_bytes >= OPEN_BYTES_MAX

    def drain(self) -> None:
        """Stop reading, and close the connection after the response to the last open request."""
        if self._mute_timer is not None:
            self._mute_timer.cancel()
            self._unmute()
        self.update_reading()
        self._flush()

    def close(self, reason: str) -> None:
        """Close the connection now. The metrics count `reason`."""
        if not self._is_lost:
            self._broker.metrics.count_closed(reason)
            self.closing = True
            self._transport.abort()

    # --- requests ---------------------------------------------------------------------------------------------

    def _decode_waiting_frames(self) -> None:
        """Decode the received frames into slots, as many as the limit allows, and begin those that need not wait.

        If a frame is malformed, or not allowed before a login, close the connection after the earlier responses.
        """
        while (
            self._waiting_frames
            and self._open_request_count < self._in_flight_max
            and (self._mute_timer is None or self._is_lost)
        ):
            # The fast path: Produce requests that are like an earlier one begin without being decoded.
            if self._learned.produces and not self._unstarted_slots and self._begin_repeated_produce():
                continue
            frame = self._waiting_frames.popleft()
            if isinstance(frame, CloseConnection):
                self._close_after_responses(frame)
                return
            held_bytes = len(frame) + FRAME_OVERHEAD_BYTES
            try:
                request = self._read_frame(frame)
            except CloseConnection as reason:
                self._budget.add_frame_bytes(complete=-held_bytes)
                self._close_after_responses(reason)
                return
            if self._is_lost and not request.api.pipelined:  # after a disconnect, only Produce requests still run
                self._budget.add_frame_bytes(complete=-held_bytes)
                continue
            if request.is_large:  # its decoded objects need much more memory than its frame
                self._budget.add_frame_bytes(complete=held_bytes * (OBJECTS_FACTOR - 1))
                held_bytes *= OBJECTS_FACTOR
            slot = RequestSlot(request, held_bytes)
            self._slots.append(slot)
            self._open_request_count += 1
            if slot.pipelined:
                self._open_produce_bytes += held_bytes
            self._unstarted_slots.append(slot)
        if self._unstarted_slots:
            self._begin_ready_requests()

    def _read_frame(self, frame: Frame) -> Request:
        """Decode a frame. Raise `CloseConnection` if it is malformed, or not allowed before a login."""
        if self.login is not None:
            if self.login.expects_bare_token:
                return read_bare_token(frame)
            self.login.check(frame)
        return read_request(frame, self._broker.extensions.apis, self._settings.control_frame_bytes_max)

    def _begin_ready_requests(self) -> None:
        """Begin the requests that need not wait for an earlier response.

        A request may begin if it is the oldest open one, or if it and all before it are Produce requests. Nothing
        begins while the client is throttled or does not read its responses. A Fetch request runs without a task if it
        can (the fast path). Every other request gets a task.
        """
        while self._unstarted_slots and not self._write_paused and (self._mute_timer is None or self._is_lost):
            slot = self._unstarted_slots[0]
            oldest = self._slots[0]
            may_begin = slot is oldest or (slot.pipelined and oldest.pipelined)
            if not may_begin:
                return
            self._unstarted_slots.popleft()
            request = slot.request
            assert request is not None
            following = None  # a Fetch request that waits for records on the fast path
            # After a client has asked for the end of a partition, the normal handler must see from where it reads.
            may_follow = request.api is FETCH and not slot.is_abandoned and not self._state.watched_ends
            if may_follow and (self.login is None or self.login.is_valid):
                following = try_follow(self._broker, request, self.session)
            if following is not None:
                self._begin_on_fast_path(slot, following)
            else:
                slot.task = start_own_task(self._process(slot, request))

    def _begin_repeated_produce(self) -> bool:
        """Begin the next waiting frames on the fast path if they repeat an earlier Produce request, and return True.

        A frame repeats a request if it has other batches for the same topic. Such frames share one slot, and
        need neither decoding nor a task. Return False if the next frame must be decoded as usual.
        """
        slots = self._slots
        waiting_frames = self._waiting_frames
        # The fast path appends at once, so all open requests must be Produce requests that have begun. Otherwise the
        # batches could get out of order: if `buffer_updated` is called twice in a row, a task may not have run yet.
        if slots and not (slots[0].pipelined and slots[-1].has_begun):
            return False
        if self._write_paused or isinstance(waiting_frames[0], CloseConnection):
            return False
        if self.login is not None and not self.login.is_valid:
            return False
        count_max = min(self._in_flight_max - self._open_request_count, REPEATED_AT_ONCE)
        frames: list[Any] = list(islice(waiting_frames, count_max))
        repetition = self._learned.find_repetition(frames, self._state.append_order)
        if repetition is None:
            return False
        count = repetition.request_count
        held_bytes = count * FRAME_OVERHEAD_BYTES + sum(map(len, frames[:count]))
        slot = RequestSlot(request=None, held_bytes=held_bytes, request_count=count)
        for _ in range(count):
            waiting_frames.popleft()
        slots.append(slot)
        self._open_request_count += count
        if repetition.pipelined:
            self._open_produce_bytes += held_bytes
        self._begin_on_fast_path(slot, repetition)
        return True

    def _begin_on_fast_path(self, slot: RequestSlot, repetition: Repetition) -> None:
        """Begin the requests of a slot on the fast path, which uses callbacks instead of a task.

        `repetition` runs them: a Fetch request, or Produce requests. It calls `_finish_fast_path` with their result.
        """
        slot.repetition = repetition
        slot.pipelined = repetition.pipelined
        slot.has_begun = True
        repetition.begin(partial(self._finish_fast_path, slot, repetition))

    def _finish_fast_path(self, slot: RequestSlot, repetition: Repetition, result: Any) -> None:
        """Build the responses of a slot that has run on the fast path (without a task), and complete the slot.

        `repetition` is the slot's Fetch request or its Produce requests. It calls this when its read or append has
        ended, with the outcome in `result`.

        If the fast path cannot answer after all, start a task that handles the request as any other. After an
        exception, the connection is closed.
        """
        slot.repetition = None
        try:
            slot.segments = repetition.respond(result)
            if slot.segments is None:
                assert slot.request is not None
                slot.has_begun = False
                slot.task = start_own_task(self._process(slot, slot.request))
                return
        except BaseException:
            slot.closes = True
            self._complete(slot)
            raise
        self._complete(slot)

    async def _process(self, slot: RequestSlot, request: Request) -> None:
        """Run one request, and store the response in its slot. The slot is complete then, even after an error.

        If the response has a throttle time, stop reading for so long. Otherwise, remember the bytes of a Produce
        request, so that later ones with other batches for its topic need no decoding and no task.
        """
        slot.has_begun = True
        try:
            if slot.is_abandoned:  # the connection ends, and this request might wait for an event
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
            self._note_closed(reason)
        except asyncio.CancelledError:
            pass  # the client has disconnected
        except BaseException:
            slot.closes = True
            raise
        finally:
            self._complete(slot)

    def _complete(self, slot: RequestSlot) -> None:
        """Mark a slot as complete, release its request, and have its response sent after all earlier ones."""
        slot.is_complete = True
        slot.request = None
        slot.task = None
        slot.repetition = None
        self._released_bytes += slot.held_bytes
        if not self._is_flush_scheduled:
            # With several open requests, wait for the next iteration of the event loop: more may complete by then, and
            # their responses share one write.
            if len(self._slots) == 1:
                self._flush()
            else:
                self._is_flush_scheduled = True
                self._loop.call_soon(self._flush)

    def _identify_by_certificate(self) -> bool:
        """Use the principal of the client's certificate, if it has one. Return False if the rules reject it.

        On a listener with a SASL login, that login decides the principal instead.
        """
        certificates = self._broker.client_certificates
        if certificates is None or self._listener.client_auth == "none" or self.login is not None:
            return True
        try:
            certificate = self._transport.get_extra_info("ssl_object").getpeercert(binary_form=True)
            self.session = certificates.create_session(self.session, certificate)
        except CloseConnection as reason:
            self._note_closed(reason)
            return False
        return True

    def _use_logged_in_session(self, session: Session) -> None:
        """Use the session of a successful login for all later requests, and lift the limits that apply before a login.

        If there is no connection slot for this user, close the connection.
        """
        self.session = session
        self._in_flight_max = self._settings.requests_in_flight_max
        self._learned.forget()
        self._reader.frame_bytes_min = REQUEST_BYTES_MIN
        self._reader.frame_bytes_max = self._settings.frame_bytes_max
        if not self._assign_slot(self):
            self._transport.abort()  # without a response: clients would take an error for a wrong password

    def _mute(self, pause_s: float) -> None:
        """Throttle the client: receive and begin no requests for `pause_s` seconds.

        A client should pause by itself after a response with a throttle time (KIP-219), but some do not.
        """
        if self._broker.draining.is_set():
            return  # the worker stops, so the requests that it has received must be answered now
        if self._mute_timer is not None:
            if self._mute_timer.when() >= self._loop.time() + pause_s:
                return  # an earlier response has a longer pause
            self._mute_timer.cancel()
        self._mute_timer = self._loop.call_later(pause_s, self._unmute)
        self.update_reading()

    def _unmute(self) -> None:
        """End the pause of a throttled client: begin its received requests, and read again."""
        self._mute_timer = None
        self._decode_waiting_frames()
        self.update_reading()

    def _close_after_responses(self, reason: CloseConnection) -> None:
        """Drop the received frames, and close the connection after the responses to all earlier requests."""
        self._note_closed(reason)
        self.closing = True
        self._drop_waiting_frames()
        self._drop_unfinished_frame()
        # End long waits now. The worker does not read any more, so it would not notice if the client disconnects.
        self._cancel_delayed()
        slot = RequestSlot(request=None, held_bytes=0, request_count=0)  # it only marks where the connection ends
        slot.is_complete = True
        slot.closes = True
        self._slots.append(slot)
        self.update_reading()
        if not self._is_flush_scheduled:
            self._is_flush_scheduled = True
            self._loop.call_soon(self._flush)

    def _cancel_delayed(self) -> None:
        """Cancel the open requests that may wait for an event, such as a Fetch request that waits for records."""
        for slot in list(self._slots):
            if slot.repetition is not None and slot.repetition.cancel():  # True for a Fetch on the fast path
                self._complete(slot)
            elif slot.request is not None and slot.request.api.delayable:
                slot.is_abandoned = True
                # A task that is cancelled before it begins would never complete its slot. So such a task is left alone:
                # it ends by itself when it sees `is_abandoned`.
                if slot.has_begun and slot.task is not None:
                    slot.task.cancel()

    def _drop_waiting_frames(self) -> None:
        """Drop the frames that are not decoded yet, and release their memory in the budget."""
        dropped = [frame for frame in self._waiting_frames if not isinstance(frame, CloseConnection)]
        self._waiting_frames.clear()
        dropped_bytes = sum(len(frame) + FRAME_OVERHEAD_BYTES for frame in dropped)
        self._budget.add_frame_bytes(complete=-dropped_bytes)

    def _drop_unfinished_frame(self) -> None:
        """Drop an incomplete frame, and release its memory in the budget. This connection receives nothing more."""
        held_bytes = self._reader.held_bytes
        self._reader = FrameReader(self._scratch, frame_bytes_max=0)
        self._budget.add_frame_bytes(unfinished=-held_bytes)

    def _note_closed(self, error: CloseConnection) -> None:
        """Count and log that the worker closes this connection, and why."""
        self._broker.metrics.count_closed(error.reason)
        user = self.session.user_or_machine
        message = "The connection from %s is closed: %s."
        if isinstance(error, ClientTooOld):
            # The key has no client id, because a client could fill the log by changing its id.
            self._broker.old_clients_log.add((user, error.api_key), logging.WARNING, message, self.session.host, error)
        else:
            self._broker.closed_log.add((user, error.reason), logging.INFO, message, self.session.host, error)

    # --- responses --------------------------------------------------------------------------------------------

    def _flush(self) -> None:
        """Send the complete responses at the head of the slots, then begin the requests that waited for them.

        Close the connection after a response that ends it, or if the worker drains and no request is left.
        """
        self._is_flush_scheduled = False
        if self._released_bytes:
            self._budget.add_frame_bytes(complete=-self._released_bytes)
            self._released_bytes = 0
        segments: list[Any] = []
        while self._slots and self._slots[0].is_complete and not self._write_paused:
            slot = self._slots.popleft()
            self._open_request_count -= slot.request_count
            if slot.pipelined:
                self._open_produce_bytes -= slot.held_bytes
            if slot.segments:
                segments += slot.segments
            if slot.closes:
                self._write(segments)
                self._close_gracefully()
                return
        self._write(segments)
        if self._waiting_frames or self._unstarted_slots:
            self._decode_waiting_frames()
        if self._broker.draining.is_set() and not self._slots and not self._waiting_frames:
            self._close_gracefully()
            return
        if not self._is_reading:
            self.update_reading()

    def _write(self, segments: list[Any]) -> None:
        """Give responses to the transport and count their bytes, unless the client has disconnected."""
        if segments and not self._is_lost:
            nbytes = sum(map(len, segments))
            self._written_bytes += nbytes
            self._broker.metrics.bytes_sent += nbytes
            self._transport.writelines(segments)

    def _close_gracefully(self) -> None:
        """Close the connection after the sent bytes have left. Do not wait for open requests, and begin no others."""
        self.closing = True
        self._drop_waiting_frames()
        unstarted_bytes = sum(slot.held_bytes for slot in self._unstarted_slots)
        self._budget.add_frame_bytes(complete=-unstarted_bytes)
        self._unstarted_slots.clear()
        if self.login is not None and self.login.failed:
            # Some clients report the failed login only if the connection stays open for a moment.
            self._loop.call_later(CLOSE_S, self._transport.close)
        else:
            self._transport.close()
