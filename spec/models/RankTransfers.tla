---------------------------- MODULE RankTransfers ----------------------------
(***************************************************************************)
(* The threads of one rank with the default settings (staged transfers).   *)
(*                                                                         *)
(* A LOAD fills KV blocks.  It is cut into pieces, and each thread takes   *)
(* one piece at a time.  A thread copies an object into its block, either  *)
(* from the store's shared memory or from a staging slot.  The engine may  *)
(* give a load up at any time, and then hands its blocks to other          *)
(* requests.  The GUARD prevents that while a thread writes into a block.  *)
(*                                                                         *)
(* A STORE copies its blocks into slots, and puts the slots afterwards.    *)
(*                                                                         *)
(* A store call may stay silent for ever.  It may also time out and move   *)
(* its bytes later, so its slot goes into quarantine.  Any thread may act  *)
(* while another thread is silent: this covers spare threads.              *)
(*                                                                         *)
(* A slot holds one object.  The right bytes of block b are named b.       *)
(* Compute fences, retries and the order of pieces are left out.           *)
(* models/MCRank.tla shows that this module refines MooncakeStoreInd.      *)
(***************************************************************************)
EXTENDS Integers

CONSTANTS Loads, Stores,   \* job ids
          Blocks, Slots,   \* positive numbers
          Threads
Jobs == Loads \cup Stores
Cleared == 0               \* no bytes yet; they do no harm in a block that will be computed
Junk == -1                 \* any other bytes
SharedMemory == 0          \* the source of a copy that reads no slot

VARIABLES
  life,      \* per job: "new", "queued", "running", "ended" (the rank may report it), "collected" (the engine knows)
  blocks,    \* per job: its blocks
  waiting,   \* blocks whose piece no thread has taken yet
  proven,    \* blocks that count as loaded
  piece,     \* per thread: the blocks of its piece
  guards,    \* the threads that hold the guard of their piece's job
  copies,    \* copies into blocks that have begun; a refused copy lasts until its block is cleared
  mem,       \* per block: its bytes
  slot,      \* per slot: see FreeSlot
  calls,     \* transfers whose thread waits in the store call
  late,      \* transfers whose call has timed out, and whose bytes may still move
  daemon,    \* the local store: "serving", "draining" before a resize, or "resizing"
  poison     \* keys under which a put has stored other bytes
jobVars == <<life, blocks, waiting>>
threadVars == <<piece, guards>>
blockVars == <<proven, copies, mem>>
storeVars == <<calls, late, daemon, poison>>
vars == <<jobVars, threadVars, blockVars, slot, storeVars>>

FreeSlot == [use |-> "free",      \* or "taken", or "quarantine"
             block |-> 0,         \* whose object the slot is for
             bytes |-> Cleared,
             checked |-> FALSE,   \* the rank vouches for the bytes
             timedOut |-> FALSE]  \* a call for this slot has timed out

JobOf(b) == CHOOSE j \in Jobs : b \in blocks[j]
Runs(b) == life[JobOf(b)] = "running"
ThreadsOf(j) == {t \in Threads : piece[t] \cap blocks[j] # {}}
Calling(t) == \E c \in calls : c.thread = t
InCall(s) == \E c \in calls : c.slot = s
CopiedFrom(s) == \E c \in copies : c.from = s
Transfers == calls \cup late
DaemonPuts == {c \in Transfers : c.kind = "daemon"}

-----------------------------------------------------------------------------
(* The rules.  Each mutant replaces one definition. *)

MayGuard(t) == \A b \in piece[t] : Runs(b)
MayWrite(t, from) == t \in guards
MayLeaveGuard(t) == \A c \in copies : c.thread # t
GuardsAfterLeaving(t) == guards \ {t}
MayCall(t) == t \notin guards
MayGiveUp(j) == ThreadsOf(j) \cap guards = {}
MayFinish(j) == ThreadsOf(j) = {}

Unproven(t) == piece[t] \ proven
Summed(written, source) == written     \* the checksum is of the bytes that were written
ProvenAfterRefusal(b) == proven
BytesAfterRefusal(b) == Cleared

Settled(s) == ~InCall(s) /\ ~slot[s].timedOut
MayRelease(s) == ~InCall(s) /\ ~CopiedFrom(s)
NeedsQuarantine(s) == slot[s].timedOut
TimedOutAfterReturn(s) == slot[s].timedOut
MayEndQuarantine(s) == \A c \in late : c.slot # s     \* an assumption: quarantine_s is long enough
MayHandOver(s) == Runs(slot[s].block)
MayPut(s) == slot[s].checked
MayResize == DaemonPuts = {}

-----------------------------------------------------------------------------
Init ==
  /\ life = [j \in Jobs |-> "new"] /\ blocks = [j \in Jobs |-> {}] /\ waiting = {}
  /\ piece = [t \in Threads |-> {}] /\ guards = {}
  /\ proven = {} /\ copies = {} /\ mem = [b \in Blocks |-> Cleared]
  /\ slot = [s \in Slots |-> FreeSlot]
  /\ calls = {} /\ late = {} /\ daemon = "serving" /\ poison = {}

(* ---- Jobs *)
Become(j, from, to) == life[j] = from /\ life' = [life EXCEPT ![j] = to]

Submit(j, B) ==
  /\ Become(j, "new", "queued") /\ \A i \in Jobs : B \cap blocks[i] = {}
  /\ blocks' = [blocks EXCEPT ![j] = B]
  /\ mem' = [b \in Blocks |-> IF b \in B /\ j \in Stores THEN b ELSE mem[b]]
  /\ UNCHANGED <<waiting, threadVars, proven, copies, slot, storeVars>>

Start(j) ==
  /\ Become(j, "queued", "running") /\ waiting' = waiting \cup blocks[j]
  /\ UNCHANGED <<blocks, threadVars, blockVars, slot, storeVars>>

Drop(j) ==
  /\ Become(j, "queued", "ended")
  /\ UNCHANGED <<blocks, waiting, threadVars, blockVars, slot, storeVars>>

(* The report names the `good` blocks.  A store ends here when its blocks are copied. *)
EndJob(j, good) ==
  /\ Become(j, "running", "ended")
  /\ good \subseteq proven \cap blocks[j] /\ proven' = (proven \ blocks[j]) \cup good
  /\ UNCHANGED <<blocks, waiting, threadVars, copies, mem, slot, storeVars>>
Finish(j, good) == MayFinish(j) /\ EndJob(j, good)

(* The job is late, or one of its calls is silent.  Its threads learn of this later. *)
GiveUp(j) == MayGiveUp(j) /\ EndJob(j, {})

Collect(j) ==
  /\ Become(j, "ended", "collected")
  /\ UNCHANGED <<blocks, waiting, threadVars, blockVars, slot, storeVars>>

(* Another request computes into a block of a collected store. *)
Reuse(b) ==
  /\ \E j \in Stores : b \in blocks[j] /\ life[j] = "collected"
  /\ mem' = [mem EXCEPT ![b] = Junk]
  /\ UNCHANGED <<jobVars, threadVars, proven, copies, slot, storeVars>>

(* ---- Pieces and the guard *)
TakePiece(t, B) ==
  /\ piece[t] = {} /\ ~Calling(t) /\ B # {} /\ \E j \in Jobs : B \subseteq waiting \cap blocks[j]
  /\ piece' = [piece EXCEPT ![t] = B] /\ waiting' = waiting \ B
  /\ UNCHANGED <<life, blocks, guards, blockVars, slot, storeVars>>

(* A piece may end at any stage, also before its first call. *)
EndPiece(t) ==
  /\ piece[t] # {} /\ t \notin guards /\ ~Calling(t) /\ \A c \in copies : c.thread # t
  /\ piece' = [piece EXCEPT ![t] = {}]
  /\ UNCHANGED <<jobVars, guards, blockVars, slot, storeVars>>

EnterGuard(t) ==
  /\ t \notin guards /\ ~Calling(t) /\ (\E j \in Loads : t \in ThreadsOf(j)) /\ MayGuard(t)
  /\ guards' = guards \cup {t}
  /\ UNCHANGED <<jobVars, piece, blockVars, slot, storeVars>>

LeaveGuard(t) ==
  /\ t \in guards /\ MayLeaveGuard(t) /\ guards' = GuardsAfterLeaving(t)
  /\ UNCHANGED <<jobVars, piece, blockVars, slot, storeVars>>

(* ---- Copies into blocks.  The block holds unchecked bytes from the begin of a copy on. *)
Copy(t, b, from, refused) == [thread |-> t, block |-> b, from |-> from, refused |-> refused]

BeginCopy(t, b, from) ==
  /\ b \in Unproven(t) /\ JobOf(b) \in Loads /\ ~Calling(t) /\ MayWrite(t, from)
  /\ \A c \in copies : c.block # b
  /\ from # SharedMemory => slot[from].use = "taken" /\ slot[from].block = b /\ Settled(from)
  /\ copies' = copies \cup {Copy(t, b, from, FALSE)} /\ mem' = [mem EXCEPT ![b] = Junk]
  /\ UNCHANGED <<jobVars, threadVars, proven, slot, storeVars>>

(* Shared memory may change during a copy, so what was `written` may differ from the `source` at any
   other time.  A copy of a checked slot needs no sum: a GPU copies so.  Any copy may be refused,
   for example after an exception.                                                                *)
Readable(c) == IF c.from = SharedMemory THEN {c.block, Junk} ELSE {slot[c.from].bytes}
EndCopy(c, written, accepted) ==
  /\ c \in copies /\ ~c.refused /\ written \in Readable(c) \cup (IF accepted THEN {} ELSE {Junk})
  /\ mem' = [mem EXCEPT ![c.block] = written]
  /\ IF accepted
     THEN /\ \/ c.from # SharedMemory /\ slot[c.from].checked
             \/ \E source \in Readable(c) : Summed(written, source) = c.block
          /\ proven' = proven \cup {c.block} /\ copies' = copies \ {c}
     ELSE /\ proven' = ProvenAfterRefusal(c.block)
          /\ copies' = (copies \ {c}) \cup {Copy(c.thread, c.block, SharedMemory, TRUE)}
  /\ UNCHANGED <<jobVars, threadVars, slot, storeVars>>

Clear(c) ==
  /\ c \in copies /\ c.refused /\ copies' = copies \ {c}
  /\ mem' = [mem EXCEPT ![c.block] = BytesAfterRefusal(c.block)]
  /\ UNCHANGED <<jobVars, threadVars, proven, slot, storeVars>>

(* ---- Slots *)
OnlySlot == UNCHANGED <<jobVars, threadVars, blockVars, storeVars>>
Fillable(t, s) ==
  /\ slot[s].use = "taken" /\ slot[s].block \in piece[t] /\ ~slot[s].checked
  /\ Settled(s) /\ ~CopiedFrom(s)
IsLoaded(s) == JobOf(slot[s].block) \in Loads

TakeSlot(t, s, b) ==
  /\ slot[s].use = "free" /\ b \in piece[t] /\ ~Calling(t)
  /\ slot' = [slot EXCEPT ![s].use = "taken", ![s].block = b] /\ OnlySlot

(* The one pass of a GPU rank, from shared memory into a slot. *)
ReadShared(t, s, written) ==
  /\ Fillable(t, s) /\ IsLoaded(s) /\ written \in {slot[s].block, Junk} /\ OnlySlot
  /\ \E source \in {slot[s].block, Junk} :
       slot' = [slot EXCEPT ![s].bytes = written,
                            ![s].checked = (Summed(written, source) = slot[s].block)]

Check(t, s) ==
  /\ Fillable(t, s) /\ IsLoaded(s) /\ slot[s].bytes = slot[s].block
  /\ slot' = [slot EXCEPT ![s].checked = TRUE] /\ OnlySlot

(* A store reads its blocks without the guard.  So it asks afterwards whether it still runs, and
   only then hands the slot over.  If it runs, no other request has had the block meanwhile.     *)
Gather(t, s) ==
  /\ Fillable(t, s) /\ ~IsLoaded(s)
  /\ slot' = [slot EXCEPT ![s].bytes = mem[slot[s].block]] /\ OnlySlot
HandOver(t, s) ==
  /\ Fillable(t, s) /\ ~IsLoaded(s) /\ slot[s].bytes # Cleared /\ MayHandOver(s)
  /\ slot' = [slot EXCEPT ![s].checked = TRUE] /\ OnlySlot

Release(s) ==
  /\ slot[s].use = "taken" /\ MayRelease(s) /\ ~NeedsQuarantine(s)
  /\ slot' = [slot EXCEPT ![s] = FreeSlot] /\ OnlySlot
Quarantine(s) ==
  /\ slot[s].use = "taken" /\ MayRelease(s)
  /\ slot' = [slot EXCEPT ![s].use = "quarantine"] /\ OnlySlot
EndQuarantine(s) ==
  /\ slot[s].use = "quarantine" /\ MayEndQuarantine(s)
  /\ slot' = [slot EXCEPT ![s] = FreeSlot] /\ OnlySlot

(* ---- Store calls.  `kind` is "get", "put", or "daemon" for a put that the local store makes.
        A call of several objects is one step for each of its slots.                          *)
Call(t, s, kind) ==
  /\ ~InCall(s) /\ MayCall(t)
  /\ IF kind = "get" THEN Fillable(t, s) /\ IsLoaded(s) ELSE slot[s].use = "taken" /\ MayPut(s)
  /\ kind = "daemon" => daemon = "serving"
  /\ calls' = calls \cup {[thread |-> t, slot |-> s, block |-> slot[s].block, kind |-> kind]}
  /\ UNCHANGED <<jobVars, threadVars, blockVars, slot, late, daemon, poison>>

(* A get writes any bytes.  A put stores what its slot holds at that moment. *)
Move(c, got, timedOut) ==
  /\ got \in {c.block, Junk}
  /\ slot' = [slot EXCEPT ![c.slot].bytes = IF c.kind = "get" THEN got ELSE @,
                          ![c.slot].timedOut = timedOut]
  /\ poison' = IF c.kind = "get" \/ slot[c.slot].bytes = c.block THEN poison
               ELSE poison \cup {c.block}
  /\ UNCHANGED <<jobVars, threadVars, blockVars, daemon>>

Return(c, got) ==
  /\ c \in calls /\ calls' = calls \ {c} /\ UNCHANGED late
  /\ Move(c, got, TimedOutAfterReturn(c.slot))
TimeOut(c) ==
  /\ c \in calls /\ calls' = calls \ {c} /\ late' = late \cup {c}
  /\ slot' = [slot EXCEPT ![c.slot].timedOut = TRUE]
  /\ UNCHANGED <<jobVars, threadVars, blockVars, daemon, poison>>
MoveLate(c, got) ==
  /\ c \in late /\ late' = late \ {c} /\ UNCHANGED calls
  /\ Move(c, got, slot[c.slot].timedOut)

(* ---- The local store takes no further puts, waits for the running puts, and replaces its memory. *)
DaemonGoes(from, to) ==
  /\ daemon = from /\ daemon' = to
  /\ UNCHANGED <<jobVars, threadVars, blockVars, slot, calls, late, poison>>
Drain == DaemonGoes("serving", "draining")
Resize == MayResize /\ DaemonGoes("draining", "resizing")
Serve == DaemonGoes("resizing", "serving")

-----------------------------------------------------------------------------
(* The properties *)

(* A thread writes only into blocks that its job still holds. *)
WritesOnlyHeldBlocks == \A c \in copies : Runs(c.block)

(* A block that counts as loaded has the right bytes. *)
ProvenIsRight == \A b \in proven : mem[b] = b

(* No unchecked bytes stay in the blocks of a load.  A NaN there would survive attention's mask. *)
NoJunkReported == \A j \in Loads : life[j] = "ended" => \A b \in blocks[j] : mem[b] # Junk

(* A slot keeps its purpose while a transfer or a copy uses it. *)
UsedSlotHeld ==
  /\ \A c \in Transfers : slot[c.slot].block = c.block
  /\ \A c \in copies : c.from # SharedMemory => slot[c.from].block = c.block

CheckedIsRight == \A s \in Slots : slot[s].checked => slot[s].bytes = slot[s].block

NoPoison == poison = {}

(* A silent store never keeps a load from being given up. *)
NoCallUnderGuard == \A t \in guards : ~Calling(t)

(* The local store keeps its memory while it puts. *)
NoResizeUnderPut == daemon = "resizing" => DaemonPuts = {}
=============================================================================
