"""With whom an engine must share after its trainer's calls, by the rules of docs/reference/sharing.md. It never asks kvledger.

Requests of the same *circle* must hit each other's blocks. A request has no circle if it may have touched KV of other weights.
Where the keys depend on the moment at which kvledger looks at the weights, the engine gets a circle of its own.
The account only demands saves and hits. The marks decide whether a save or a hit is right.

Engines with equal readable weights are in one circle, and so are engines with one version of a training run. An engine with
private keys has its own circle. So has an adapter from files that counts as written, unless it may bypass the store. A
request has no circle if its engine changed before it was idle again, or if a refused reset may have made that engine stop
saving. After a change, a request also has no circle if vLLM may still cache its conversation or its pictures, or if the
second connector has loaded it. Only a request without a circle may compute mixed marks.
"""

from collections.abc import Callable, Hashable

from tests.simulated.generated.client import Client
from tests.simulated.generated.story import TENSOR_ADAPTER, Setup, is_picture

START = 0
"""The checksum of the start's weights."""
OWN_KEYS = "the engine's own keys"


def _conversation(client: Client) -> tuple[int, int, int]:
    """Requests can share blocks only if this is equal."""
    return client.turn.adapter, client.turn.salt, client.text.prompt[0]


def _pictures(client: Client) -> set[int]:
    return set(filter(is_picture, client.text.prompt)) if client.request.mm_features else set()


class Account:
    def __init__(self, setup: Setup, loading_adapters: Callable[[], set[int]]) -> None:
        self.has_changed = False
        """Whether the engine may ever have had other keys or adapters than at its start."""
        self.may_be_alone = False
        self.may_be_mute = False
        self.has_refused_reset = False
        self.has_unused_version = False
        """No request has begun since the last version."""
        self.has_run_unknown_code = False
        """Since the last request began."""
        self._is_in_program = setup.in_program
        self._reads = setup.reads_weights
        self._compares_adapters = setup.settings.get("read_weights", True)
        self._is_fixed = setup.settings.get("fixed_weights", False)
        self._has_run = "training_run" in setup.settings
        self._keeps_adapters = setup.flags.get("max_loras", 1) >= TENSOR_ADAPTER
        self._circle: tuple[str, Hashable] = ("the start's weights", START)
        self._weights = START
        self._adapter = ""
        self._loading_adapters = loading_adapters
        self._unread_adapters: set[int] = set()
        """Adapters from files that count as written, because the program could change them before kvledger read them."""
        self._renamed: set[int] = set()
        """Weights that the engine may not name by their content."""
        self._replaced: set[int | str] = set()
        """The weights and adapters that were replaced since the last request began. kvledger may not know that they were gone."""
        self._has_had_unknown_call = False
        """A call that may have isolated the engine may also be in the keys of its later updates."""
        self._was_refused = False
        self._may_forget = False
        """No request has begun since the last bare reset."""
        self._is_fresh = False
        """No request has waited or run since the connector's last reset."""
        self._has_news = False
        """No request has begun since the last write or version."""

        self._clients: list[Client] = []
        self._begun: set[Client] = set()
        self._excused: set[Client] = set()
        self._cached: set[tuple[int, int, int]] = set()
        self._old: set[tuple[int, int, int]] = set()
        """The conversations that vLLM may have cached, and those among them with KV that kvledger may withhold."""
        self._encoded: set[int] = set()
        self._old_pictures: set[int] = set()

    @property
    def has_unread_update(self) -> bool:
        return self._has_news or bool(self._replaced)

    def may_bypass(self, adapter: int) -> bool:
        """Whether kvledger may be unable to identify the adapter, because only the ranks can tell its content."""
        is_written = adapter == TENSOR_ADAPTER or adapter in self._unread_adapters
        return is_written and not (self._reads and self._keeps_adapters)

    # -- requests ----------------------------------------------------------

    def add(self, client: Client) -> None:
        self._clients.append(client)

    def note_step(self) -> None:
        for client in self._clients:
            if client.request.is_finished():
                continue
            self._is_fresh &= client.engine.scheduler.pause_state.name != "UNPAUSED"
            if client.answer.loaded or client.answer.hit_tokens is not None:
                self._note_request(client)

    def _note_request(self, client: Client) -> None:
        if client not in self._begun:
            self._begun.add(client)
            self.has_unused_version = False
            self._has_news = False
            self._may_forget = False
            self.has_run_unknown_code = False
            self._replaced.clear()
        pictures = _pictures(client)
        self._encoded |= pictures
        self._cached.add(_conversation(client))
        if pictures & self._old_pictures or (client.sibling_loads and self.has_changed):
            self._old.add(_conversation(client))
        if self.may_be_mute or _conversation(client) in self._old:
            self._excused.add(client)

    def assign_circles(self) -> None:
        """To the requests since the engine was last idle."""
        for client in self._begun - self._excused:
            if self.may_bypass(client.turn.adapter):
                continue
            if client.turn.adapter in self._unread_adapters:
                client.circle = ("an adapter that counts as written", self, self._circle)
            elif client.turn.adapter != TENSOR_ADAPTER:
                client.circle = self._circle
            else:
                client.circle = ("an adapter without files", self._adapter, self._circle)
        self._clients.clear()
        self._begun.clear()
        self._excused.clear()

    # -- calls -------------------------------------------------------------

    def written(self, weights: int) -> None:
        self._doubt_loading_adapters()
        is_new = weights != self._weights
        self._replaced.add(self._weights)
        self._weights = weights
        self._has_news = True
        if weights in self._replaced and (self.has_run_unknown_code or self._may_forget):
            self._leave()
        elif not is_new or not self._reads:
            self._may_be_written()
        elif weights in self._renamed or self._has_had_unknown_call or (self._has_run and self.has_unused_version):
            self._leave()
        else:
            self._enter("equal new weights" if weights != START else "the start's weights", weights)

    def unknown_call(self) -> None:
        self._doubt_loading_adapters()
        if not self._is_fixed:
            self.has_run_unknown_code = True
            self._leave()

    def _may_be_written(self) -> None:
        if not self._reads or (self._has_run and self.has_unused_version):
            self._leave()

    def new_adapter(self, name: str) -> None:
        self._doubt_loading_adapters()
        self.has_run_unknown_code = True
        self._replaced.add(self._adapter)
        self._adapter = name
        if name in self._replaced or self._circle[0] == OWN_KEYS:
            self._leave()
        self._may_be_written()
        self._outdate(TENSOR_ADAPTER)

    def _doubt_loading_adapters(self) -> None:
        """A program can write without a call, so kvledger needs a reading from the end of the adapter's first step."""
        if self._is_in_program and self._compares_adapters:
            for adapter in self._loading_adapters():
                self._unread_adapters.add(adapter)
                self._outdate(adapter)

    def _outdate(self, adapter: int) -> None:
        self.has_changed = True
        self._excused |= {client for client in self._begun if client.turn.adapter == adapter}
        self._old |= {conversation for conversation in self._cached if conversation[0] == adapter}

    def new_version(self) -> None:
        is_first = not self.has_unused_version
        self.has_unused_version = True
        self._has_news = True
        if self._has_run or not self._reads:
            self._leave()
        if self._has_run and self._is_fresh and is_first:
            self._enter("a version", self._weights)

    # -- resets ------------------------------------------------------------

    def cache_reset(self, *, is_done: bool) -> None:
        self._doubt_loading_adapters()
        self._was_refused = not is_done
        if is_done:
            self._cached.clear()
            self._old.clear()

    def encoder_reset(self) -> None:
        self._encoded.clear()
        self._old_pictures.clear()

    def connector_reset(self) -> None:
        """Follows `cache_reset`."""
        self._is_fresh = not self._was_refused
        self.may_be_mute &= self._was_refused
        if self._is_fixed and not self._has_news:
            return
        self._may_be_written()
        if self._was_refused and not self._reads:
            self.has_refused_reset = True
            self.may_be_mute = True

    def reset_was_bare(self) -> None:
        """Without a pause, a reset of the connector may tell an engine to forget its objects. A trained server ignores it."""
        self._may_forget = not self._is_fixed
        is_trained = self._weights != START and self._circle[0] != OWN_KEYS
        if self._may_forget and (self._is_in_program or not is_trained):
            self._leave()

    def _leave(self) -> None:
        self.may_be_alone = True
        self._has_had_unknown_call |= self.has_run_unknown_code
        self._renamed |= {self._weights, START}
        self._enter(OWN_KEYS, object())

    def _enter(self, kind: str, name: Hashable) -> None:
        self.has_changed = True
        self._circle = (kind, name)
        self._excused |= self._begun
        self._old |= self._cached
        self._old_pictures |= self._encoded
