"""The marks over plain ids. Most tests have a second block, request or save that must fare differently."""

import gc

import pytest

from kvledger.protocol import NO_BLOCK, Job, Kind
from kvledger.protocol.grades import ON_NAN, UNCONFIRMED, UNKNOWN_WEIGHTS
from kvledger.protocol.marks import Cause, Mark, Marks, Verdicts, Writer


class Engine:
    """Calls the marks in the order in which the scheduler side does."""

    def __init__(self):
        self.hashed = set()
        self.refusals = []
        self.marks = Marks(self.hashed.intersection, lambda cause, blocks: self.refusals.append((cause, blocks)))
        self.jobs = []
        self._sent = 0

    def admit(self, *hit, adapter=None, loads=False, name=""):
        writer = Writer(self.marks.as_hit(set(hit)), self.marks.weights.newest, adapter, name)
        self.marks.admit(writer)
        if not loads:
            self.marks.start(writer)
        return writer

    def compute(self, writer, *blocks):
        self.hashed.update(blocks)
        mark = self.marks.promise(blocks)
        mark.writer = writer
        return mark

    def copy(self, source, target):
        self.marks.promise([target], self.marks.as_hit({source}))

    def save(self, writer, *blocks):
        self.jobs.append(job := Job(len(self.jobs) + 1, Kind.STORE, 1, blocks, (b"name",) * len(blocks)))
        self.marks.emitted(job, writer)
        return job.job_id

    def begin(self, has_forward=True):
        stores, self._sent = self.jobs[self._sent :], len(self.jobs)
        return self.marks.begin_step(stores, has_forward=has_forward)

    def step(self):
        """Returns the refused saves."""
        self.begin()
        return self.marks.end_step()

    def fail(self, has_forward=True):
        self.begin(has_forward)
        self.marks.fail_step()

    def confirmed(self):
        return {block for block, status in self.marks.view().items() if status == "confirmed"}


@pytest.fixture
def engine():
    return Engine()


class TestSteps:
    def test_an_output_confirms_only_its_own_step(self, engine):
        writer = engine.admit()
        for blocks in ((NO_BLOCK, 1, 2), (3,)):
            engine.compute(writer, *blocks)
            engine.save(writer, blocks[-1])
            assert engine.begin() == Verdicts()
        assert engine.marks.end_step() == []
        assert engine.marks.view() == {1: "confirmed", 2: "confirmed", 3: "promised"}
        assert [engine.begin(), engine.begin()] == [Verdicts([1]), Verdicts()]
        assert (engine.marks.last_step, engine.refusals) == (4, [])

    def test_a_promise_that_is_taken_back_is_refused_once_and_alone(self, engine):
        engine.marks.take_back(engine.compute(engine.admit(), 1, 2))
        engine.compute(engine.admit(), 3)
        engine.step()
        assert engine.marks.view() == {3: "confirmed"}
        assert engine.refusals == [(Cause.TAKEN_BACK, {1, 2})]

    def test_a_failed_step_refuses_all_its_blocks_and_saves_and_spares_the_next_step(self, engine):
        for block in (1, 2, 3):
            if block == 3:
                engine.begin()
            engine.compute(writer := engine.admit(), block)
            engine.save(writer, block)
        engine.fail()
        engine.marks.end_step()
        assert engine.refusals == [(Cause.STEP_FAILED, {1}), (Cause.STEP_FAILED, {2})]
        assert engine.begin() == Verdicts([3], [1, 2])

    @pytest.mark.parametrize("has_forward", [False, True])
    def test_a_failed_forward_spoils_only_the_writers_that_had_started(self, engine, has_forward):
        older = engine.admit()
        engine.step()
        writers = [older, engine.admit(), engine.admit(loads=True)]
        engine.fail(has_forward)
        for block, writer in enumerate([*writers, engine.admit()], 1):
            engine.compute(writer, block)
        engine.step()
        assert engine.confirmed() == ({3, 4} if has_forward else {1, 2, 3, 4})

    def test_both_kinds_of_verdict_in_a_failed_plan_are_told_again_beside_newer_verdicts(self, engine):
        engine.hashed.add(9)
        for _ in range(2):
            engine.save(engine.admit(), 1)
            engine.save(engine.admit(), 9)
            engine.begin()
        engine.marks.end_step()
        assert engine.begin() == Verdicts([1], [2])
        engine.marks.end_step()
        engine.marks.fail_step()
        assert engine.begin() == Verdicts([3, 1], [4, 2])

    def test_a_refusal_is_told_even_without_a_confirmation(self, engine):
        engine.save(engine.admit(), 1)
        engine.fail()
        assert not engine.marks.owes_verdicts
        assert engine.begin() == Verdicts([], [1])

    def test_a_verdict_is_owed_until_a_plan_has_it(self, engine):
        engine.begin()
        engine.save(engine.admit(), 1)
        owed = []
        for event in (engine.begin, engine.marks.end_step, engine.marks.end_step, engine.begin):
            event()
            owed.append(engine.marks.owes_verdicts)
        assert owed == [True, True, True, False]


class TestBlocks:
    def test_an_allocation_removes_the_marks_of_exactly_its_blocks(self, engine):
        engine.compute(engine.admit(), 1, 2, 3)
        engine.step()
        engine.marks.allocated([1, 7, 3])
        assert engine.marks.view() == {2: "confirmed"}

    def test_a_refusal_spares_a_block_that_has_new_content(self, engine):
        mark = engine.compute(engine.admit(), 1, 2, 3)
        engine.marks.allocated([1, 3])
        engine.compute(engine.admit(), 1)
        engine.marks.take_back(mark)
        assert engine.refusals == [(Cause.TAKEN_BACK, {2})]

    @pytest.mark.parametrize("unseen", [1, 2, 3])
    def test_one_hash_without_a_promise_spoils_the_whole_hit(self, engine, unseen):
        right = {1, 2, 3} - {unseen}
        for block in right:
            engine.compute(engine.admit(), block)
        engine.hashed.add(unseen)
        engine.compute(engine.admit(1, 2, 3), 4)
        engine.compute(engine.admit(*right), 5)
        assert engine.marks.view()[unseen] == "void"
        engine.step()
        assert engine.confirmed() == {*right, 5}
        assert engine.refusals == [(Cause.UNCONFIRMED, {unseen}), (Cause.UNCONFIRMED, {4})]

    def test_a_block_is_not_confirmed_before_its_base(self, engine):
        engine.compute(reader := engine.admit(), 2)
        engine.begin()
        reader.base.add(engine.compute(engine.admit(), 1))
        engine.step()
        assert engine.marks.view() == {1: "promised"}

    def test_a_save_needs_each_of_its_blocks(self, engine):
        engine.compute(writer := engine.admit(), 1, 3)
        engine.hashed.add(2)
        for blocks in ((1, 2, 3), (1, 3), (2,)):
            engine.save(writer, *blocks)
        assert engine.step() == [1, 3]
        assert engine.begin() == Verdicts([2], [1, 3])

    def test_the_writer_decides_the_save_of_a_block_without_a_hash(self, engine):
        engine.hashed.add(1)
        engine.save(engine.admit(1), 2)
        engine.save(engine.admit(), 3)
        assert engine.step() == [1]

    def test_a_copy_fares_like_its_source(self, engine):
        engine.compute(engine.admit(), 1)
        engine.hashed.add(2)
        engine.copy(1, 3)
        engine.copy(2, 4)
        engine.step()
        assert engine.confirmed() == {1, 3}

    def test_a_name_belongs_to_one_content_of_one_block(self, engine):
        engine.compute(engine.admit(), 1, 2, 3)
        engine.marks.note_names([9, 1, 2, 3], [b"z", b"a", b"b", b"c"])
        engine.compute(engine.admit(), 3)
        asked = [(1, b"a"), (2, b"b"), (2, b"a"), (3, b"c"), (9, b"z")]
        assert [engine.marks.has_name(*one) for one in asked] == [True, True, False, False, False]

    def test_a_cached_block_keeps_no_earlier_mark_alive(self, engine):
        mark = engine.compute(engine.admit(), 1)
        engine.compute(engine.admit(1), 2)
        engine.copy(1, 3)
        engine.step()
        engine.marks.allocated([1])
        assert not [one for one in gc.get_referrers(mark) if isinstance(one, set | list | Mark)]


class TestLoads:
    def test_only_the_blocks_of_a_whole_load_are_confirmed(self, engine):
        engine.marks.did_not_arrive([4, 7])
        engine.marks.did_not_arrive([8])
        engine.marks.allocated([7])
        for blocks, has_loaded in (((1, 2), True), ((3, 4), True), ((5,), False), ((7,), True)):
            writer = engine.admit(loads=True)
            writer.has_loaded = has_loaded
            engine.marks.promise_written(blocks, writer)
        engine.begin()
        assert engine.refusals == [(Cause.UNCONFIRMED, {3, 4}), (Cause.UNCONFIRMED, {5})]
        engine.marks.end_step()
        assert engine.confirmed() == {1, 2, 7}

    def test_a_bad_target_is_right_once_it_is_computed(self, engine):
        engine.marks.did_not_arrive([1])
        engine.marks.promise_written([1], engine.admit())
        engine.step()
        assert engine.confirmed() == {1}


class TestWeights:
    def test_one_old_block_makes_a_request_and_its_blocks_old_but_evicts_nothing(self, engine):
        engine.compute(engine.admit(), 1)
        engine.marks.weights.outdate()
        engine.compute(engine.admit(), 2)
        old, new = engine.admit(1, 2), engine.admit(2)
        assert [engine.marks.may_save(writer) for writer in (old, new)] == [False, True]
        engine.compute(old, 3)
        engine.copy(1, 4)
        engine.copy(2, 5)
        for block in range(1, 6):
            engine.save(new, block)
        assert engine.step() == [1, 3, 4]
        assert (engine.confirmed(), engine.refusals) == ({1, 2, 3, 4, 5}, [(Cause.OLD_WEIGHTS, set())])

    def test_a_copy_that_was_planned_before_an_update_is_old(self, engine):
        engine.marks.promise([1])
        engine.marks.weights.outdate()
        engine.step()
        assert not engine.marks.may_save(engine.admit(1))

    def test_a_changed_adapter_refuses_only_its_own_saves(self, engine):
        writers = [engine.admit(adapter=path) for path in ("a", "b", None)]
        for block, writer in enumerate(writers, 1):
            engine.compute(writer, block)
            engine.save(writer, block)
        engine.marks.weights.outdate_adapters(["b"])
        assert [engine.marks.may_save(writer) for writer in writers] == [True, False, True]
        assert engine.step() == [2]
        engine.admit(1, adapter="a")
        engine.admit(2, adapter="b")
        assert engine.refusals == [(Cause.OLD_WEIGHTS, set())]

    @pytest.mark.parametrize(
        ("grade", "refusal"),
        [
            (UNKNOWN_WEIGHTS, (Cause.OLD_WEIGHTS, set())),
            (UNCONFIRMED, (Cause.UNCONFIRMED, {1})),
            (ON_NAN, (Cause.ON_NAN, {1})),
        ],
    )
    def test_a_grade_never_rises_and_only_wrong_kv_is_evicted(self, engine, grade, refusal):
        engine.compute(writer := engine.admit(), 1)
        engine.begin()
        for one in (grade, UNKNOWN_WEIGHTS, 0):
            engine.marks.lower(writer, one)
        engine.marks.end_step()
        assert (engine.marks.may_save(writer), engine.refusals) == (False, [refusal])


class TestNan:
    @pytest.mark.parametrize("is_judged", [False, True])
    def test_spreads_from_the_blocks_writer_to_all_who_build_on_it(self, engine, is_judged):
        engine.compute(engine.admit(), 1)
        engine.compute(engine.admit(1), 2, 3)
        engine.step()
        engine.copy(3, 4)
        for block in range(4, 12):
            engine.compute(engine.admit(block), block + 1)
        running, healthy = engine.admit(12), engine.admit(1)
        job_id = engine.save(engine.admit(), 1, 2)
        if is_judged:
            engine.step()
        engine.marks.found_nan(job_id, 1, [running, healthy])
        assert engine.marks.view() == {1: "confirmed"}
        assert engine.refusals == [(Cause.ON_NAN, {2, 3}), *((Cause.ON_NAN, {block}) for block in range(4, 13))]
        assert [engine.marks.may_save(writer) for writer in (running, healthy)] == [False, True]

    def test_names_the_later_open_saves_of_the_same_writer_each_time(self, engine):
        writer, other = engine.admit(), engine.admit()
        for saver in (writer, writer, other, writer, writer):
            engine.save(saver, 1)
        for _ in range(2):
            engine.marks.settled(engine.jobs[3])
            assert engine.marks.found_nan(2, 0, []) == [5]
        assert [engine.marks.is_open(job_id) for job_id in (4, 5)] == [False, True]

    def test_an_output_refuses_the_named_requests_and_those_that_have_hit_them(self, engine):
        faulty, healthy = engine.admit(name="faulty"), engine.admit(name="healthy")
        engine.compute(faulty, 1)
        engine.compute(healthy, 2)
        reader = engine.admit(1, name="reader")
        engine.compute(reader, 3)
        writers = faulty, healthy, reader
        jobs = [engine.save(writer, block) for block, writer in enumerate(writers, 1)]
        engine.begin()
        assert [engine.marks.computed_nan({"faulty", "unknown"}, writers) for _ in range(2)] == [1, 0]
        assert engine.marks.saves_on_nan() == engine.marks.end_step() == jobs[::2]
        assert engine.marks.view() == {2: "confirmed"}
        assert engine.refusals == [(Cause.ON_NAN, {1}), (Cause.ON_NAN, {3})]

    @pytest.mark.parametrize("later_steps", [0, 1])
    def test_an_admission_that_has_ended_is_found_until_the_outputs_in_flight_have_arrived(self, engine, later_steps):
        writers = [engine.admit(name=name) for name in ("faulty", "healthy", "idle")]
        engine.marks.end(writers[2])
        engine.begin()
        for _ in range(later_steps):
            engine.begin()
        for writer in writers[:2]:
            engine.marks.end(writer)
        for _ in range(later_steps):
            engine.marks.end_step()
        assert engine.marks.computed_nan({"faulty", "idle"}, []) == 1
        engine.marks.end_step()
        assert engine.marks.computed_nan({"healthy"}, []) == 0
        assert [engine.marks.may_save(writer) for writer in writers] == [False, True, True]


class TestSuspects:
    def test_a_distrusted_block_is_not_saved_and_the_blocks_on_top_of_it_stay(self, engine):
        engine.compute(engine.admit(), 1, 2, 3)
        engine.step()
        reader = engine.admit(1, 2, 3)
        engine.compute(reader, 4)
        engine.step()
        engine.marks.distrust({2})
        assert (engine.refusals, engine.confirmed()) == ([(Cause.SUSPECT, {2})], {1, 3, 4})
        jobs = [engine.save(reader, block) for block in (1, 2, 4)]
        assert engine.step() == [jobs[1]]
        assert engine.admit(2).grade == ON_NAN

    def test_only_confirmed_blocks_of_other_admissions_are_of_others(self, engine):
        other, writer = engine.admit(), engine.admit()
        engine.compute(other, 1, 5)
        engine.compute(writer, 2)
        engine.step()
        engine.compute(other, 3)
        assert engine.marks.of_others([2, 1, 3, 4, 5], writer) == [1, 4]

    def test_each_open_save_of_some_names_is_found_with_its_first_such_position(self, engine):
        for job_id, names in enumerate([(b"a", b"b", b"c"), (b"a",), (b"c",)], 1):
            engine.marks.emitted(Job(job_id, Kind.STORE, 1, (1, 2, 3)[: len(names)], names), engine.admit())
        assert engine.marks.saves_of({b"b", b"c"}) == {1: 1, 3: 0}
