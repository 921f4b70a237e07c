-------------------------------- MODULE Epochs --------------------------------
(* Which keys an engine uses while vLLM resets its cache and changes its weights.

   Engines meet only in the names of epochs.  "start" means the weights of the start, and a version means the weights that have
   this version.  So the model has one engine: if each engine loads and saves under a name only with the weights that the name
   means, no engine gets another's KV.  Weights are named like their version; "other" weights have none.
   tests/model/test_epochs.py runs scheduler/epochs.py along every edge.                                                       *)
VARIABLES fixed,    \* the setting fixed_weights
          run,      \* the setting training_run is given
          weights,  \* what the ranks compute with
          told,     \* the version that vLLM was told last
          cache,    \* the weights of the KV in vLLM's own cache
          epoch,    \* "start", a version, or "private": a name that no other engine has
          mute,     \* the engine saves nothing
          fresh,    \* no request has come since the start or the last reset
          seen,     \* the last version that cannot name new weights any more
          written,  \* a call may have written weights, and no epoch has followed yet
          own,      \* history: the weights of the KV that the engine has saved in its private epoch
          window,   \* history: vLLM has reset the connector, and neither a request nor a version has come since
          touched,  \* history: a call has written weights, or vLLM was told a version
          wrong     \* history: a request has loaded or saved KV that does not fit the name
settings == <<fixed, run>>
vllm == <<weights, told, cache>>
kvledger == <<epoch, mute, fresh, seen, written>>
vars == <<settings, vllm, kvledger, own, window, touched, wrong>>
Versions == {"v1", "v2"}
Weights == Versions \cup {"start", "other"}

(* ---- What kvledger decides.  Each mutant replaces one definition. *)
Changed == written \/ told # seen
KeepsEpoch == fixed /\ ~Changed
NoticesWrite == TRUE
NoticesOwnCode == ~fixed
SeenAtWrite == told
SeenAtReset == IF fresh THEN seen ELSE told
MuteAfterRefusal == IF KeepsEpoch THEN mute ELSE TRUE
MuteAfterChange == TRUE
NamesEpoch == run /\ told # seen

Init == /\ fixed \in BOOLEAN /\ run \in BOOLEAN /\ weights = "start" /\ told = "default" /\ cache = {}
        /\ epoch = "start" /\ mute = FALSE /\ fresh = TRUE /\ seen = "default" /\ written = FALSE
        /\ own = {} /\ window = FALSE /\ touched = FALSE /\ wrong = FALSE

(* ---- Resets: /pause, /sleep and /reset_prefix_cache.  vLLM refuses while blocks are in use, and may spare the connector. *)
AfterReset == /\ written' = FALSE
              /\ IF KeepsEpoch THEN UNCHANGED <<epoch, own>> ELSE epoch' = "private" /\ own' = {}
Reset ==
  /\ AfterReset /\ cache' = {} /\ mute' = FALSE /\ fresh' = TRUE /\ seen' = SeenAtReset
  /\ window' = (window \/ ~fresh \/ told = seen)
  /\ UNCHANGED <<settings, weights, told, touched, wrong>>
ResetRefused ==
  /\ cache # {} /\ AfterReset /\ mute' = MuteAfterRefusal
  /\ UNCHANGED <<settings, vllm, fresh, seen, window, touched, wrong>>
ResetSparesConnector == cache' = {} /\ UNCHANGED <<settings, weights, told, kvledger, own, window, touched, wrong>>

(* ---- Weights.  ASSUMED: a version is true when it is told.  With fixed_weights, only vLLM's own calls write weights.
   Without it, weights may also change without any call, but only between a reset and the next request or version.      *)
Called(noticed) ==
  /\ IF noticed THEN written' = TRUE /\ seen' = SeenAtWrite ELSE UNCHANGED <<written, seen>>
  /\ UNCHANGED <<settings, told, cache, epoch, mute, fresh, own, window, wrong>>
Write == weights' \in Weights /\ touched' = TRUE /\ Called(NoticesWrite)
OwnCode == weights' \in (IF fixed THEN {weights} ELSE Weights) /\ touched' = (touched \/ ~fixed) /\ Called(NoticesOwnCode)
HiddenWrite ==
  /\ ~fixed /\ window /\ weights' \in Weights /\ UNCHANGED <<settings, told, cache, kvledger, own, window, touched, wrong>>
Tell ==
  /\ weights \in Versions /\ told' = weights /\ window' = FALSE /\ touched' = TRUE
  /\ UNCHANGED <<settings, weights, cache, kvledger, own, wrong>>

(* Another connector's load within a step may leave any KV in the cache. *)
SiblingLoads ==
  /\ ~fresh /\ mute' = TRUE /\ cache' = cache \cup {"other"}
  /\ UNCHANGED <<settings, weights, told, epoch, fresh, seen, written, own, window, touched, wrong>>

(* ---- A request: kvledger chooses the epoch.  The request then loads, and saves what it computes on top of vLLM's cache. *)
Request ==
  /\ epoch' = IF ~Changed THEN epoch ELSE IF fresh /\ NamesEpoch THEN told ELSE "private"
  /\ mute' = IF Changed /\ ~fresh THEN MuteAfterChange ELSE mute
  /\ fresh' = FALSE /\ seen' = told /\ written' = FALSE /\ window' = FALSE
  /\ cache' = cache \cup {weights}
  /\ LET before == IF Changed THEN {} ELSE own
         saved == IF mute' THEN {} ELSE cache'
     IN /\ own' = IF epoch' = "private" THEN before \cup saved ELSE {}
        /\ wrong' = (wrong \/ ~(saved \cup (IF epoch' = "private" THEN before ELSE {epoch'}) \subseteq {weights}))
  /\ UNCHANGED <<settings, weights, told, touched>>

Next == Reset \/ ResetRefused \/ ResetSparesConnector \/ Write \/ OwnCode \/ HiddenWrite \/ Tell \/ SiblingLoads \/ Request
Spec == Init /\ [][Next]_vars

(* ---- Properties *)
TypeOK == weights \in Weights /\ cache \cup own \subseteq Weights /\ epoch \in Versions \cup {"start", "private"}

(* A request loads only KV of the engine's weights, and saves only KV that the epoch's name stands for. *)
NamesMeanWeights == ~wrong

(* With fixed_weights, an engine keeps the keys of its start until a call writes weights or vLLM is told a version. *)
FixedWeightsShare == fixed /\ ~touched => epoch = "start"
=============================================================================
