-------------------------------- MODULE Epochs --------------------------------
(* Which keys an engine uses, and what it saves, while vLLM resets its cache and changes its weights.

   Engines meet only in the names of epochs.  A shared name means certain weights: those of the start, those with a version, or
   those with a digest.  So the model has one engine: if each engine loads and saves under a name only with the weights that the
   name means, no engine gets KV of other weights.  Weights are named like their version.
   tests/model/test_epochs.py runs scheduler/epochs.py along every edge.                                                       *)
VARIABLES fixed,    \* the setting fixed_weights
          run,      \* the setting training_run is given
          reads,    \* kvledger could read the weights at the start
          weights,  \* what the ranks compute with
          told,     \* the version that vLLM was told last
          cache,    \* the weights of the KV in vLLM's own cache, as far as its marks allow a save
          old,      \* vLLM has outdated KV: in its cache, in a running request, or as the output of an encoder
          epoch,    \* <<how it is named, the weights that it means>>, or Private: a name that no other engine has
          mute,     \* the engine saves nothing
          fresh,    \* no request has come since the start or the last reset
          seen,     \* the last version that cannot name new weights any more
          doubt,    \* the strongest sign of new weights since the last request
          content,  \* the digest of the last reading, or "unknown"
          own,      \* history: the weights of the KV that the engine has saved in its private epoch
          window,   \* history: vLLM has reset the connector, and neither a request nor a version has come since
          touched,  \* history: with fixed_weights, a call has written weights, or vLLM was told a version
          broken    \* history: the rules that a request has broken
settings == <<fixed, run, reads>>
vllm == <<weights, told, cache, old>>
kvledger == <<epoch, mute, fresh, seen, doubt, content>>
vars == <<settings, vllm, kvledger, own, window, touched, broken>>
Versions == {"v1", "v2"}
Weights == Versions \cup {"start"}
Start == <<"content", "start">>
Private == <<"private", "none">>
Stronger(a, b) == IF a = "UPDATE" \/ b = "NONE" \/ (a = "RESET" /\ b = "HINT") THEN a ELSE b

(* ---- What kvledger decides.  Each mutant replaces one definition. *)
Doubt == IF told # seen THEN "UPDATE" ELSE doubt
KeepsEpoch == reads \/ (fixed /\ Doubt = "NONE")
NoticesWrite == TRUE
NoticesOwnCode == ~fixed
NoticesReset == reads /\ ~fixed
NoticesHint == reads /\ ~fixed
DoubtAtReset == Doubt
SeenAtWrite == told
SeenAtReset == IF fresh THEN seen ELSE told
MuteAfterRefusal == IF KeepsEpoch THEN mute ELSE TRUE
MuteAfterChange == mute
NamesEpoch == run /\ told # seen
Digest == weights
IsEqual(digest) == digest # "unknown" /\ digest = content
NameOf(digest) == IF digest = "unknown" THEN Private ELSE <<"content", digest>>
Forgets == Doubt = "RESET" /\ content = "start"
Outdates == TRUE
InheritsOld == TRUE
StepLooks == TRUE

Init == /\ fixed \in BOOLEAN /\ run \in BOOLEAN /\ reads \in BOOLEAN
        /\ weights = "start" /\ told = "default" /\ cache = {} /\ old = FALSE
        /\ epoch = Start /\ mute = FALSE /\ fresh = TRUE /\ seen = "default" /\ doubt = "NONE"
        /\ content = IF reads THEN "start" ELSE "unknown"
        /\ own = {} /\ window = FALSE /\ touched = FALSE /\ broken = {}

(* ---- Resets: /pause, /sleep and /reset_prefix_cache.  vLLM refuses while blocks are in use, and may spare the connector. *)
AfterReset(sign) ==
  /\ doubt' = IF NoticesReset THEN Stronger(DoubtAtReset, sign) ELSE DoubtAtReset
  /\ IF KeepsEpoch THEN UNCHANGED <<epoch, own>> ELSE epoch' = Private /\ own' = {}
Emptied ==
  /\ cache' = {} /\ old' = FALSE /\ mute' = FALSE /\ fresh' = TRUE /\ seen' = SeenAtReset
  /\ window' = (~fixed /\ (window \/ ~fresh \/ told = seen))
  /\ UNCHANGED <<settings, weights, told, content, touched, broken>>
Reset == AfterReset("RESET") /\ Emptied
Pause == AfterReset("UPDATE") /\ Emptied
ResetRefused ==
  /\ cache # {} /\ AfterReset("RESET") /\ mute' = MuteAfterRefusal
  /\ UNCHANGED <<settings, vllm, fresh, seen, content, window, touched, broken>>

(* A trainer may write without a call, and reset only vLLM's cache.  This needs weights that can be read.
   A server reads them within that reset, so that the next request need not wait.                                       *)
Spared(atOnce) ==
  /\ weights' \in IF reads /\ ~fixed /\ told = seen THEN Weights ELSE {weights}
  /\ cache' = {} /\ old' = FALSE
  /\ doubt' = IF NoticesHint /\ ~(atOnce /\ IsEqual(Digest')) THEN Stronger(doubt, "HINT") ELSE doubt
  /\ UNCHANGED <<settings, told, epoch, mute, fresh, seen, content, own, window, touched, broken>>
ResetSparesConnector == TRUE /\ Spared(FALSE)  \* the conjunction keeps the action's name in TLC's graph
ServerResets == reads /\ Spared(TRUE)

(* ---- Weights.  ASSUMED: a version is true when it is told.  With fixed_weights, only vLLM's own calls write weights.
   Without it, weights may also change without any call, but only between a reset and the next request or version.      *)
Called(noticed) ==
  /\ IF noticed THEN doubt' = "UPDATE" /\ seen' = SeenAtWrite ELSE UNCHANGED <<doubt, seen>>
  /\ UNCHANGED <<settings, told, cache, old, epoch, mute, fresh, content, own, window, broken>>
Write == weights' \in Weights /\ touched' = fixed /\ Called(NoticesWrite)
OwnCode == weights' \in (IF fixed THEN {weights} ELSE Weights) /\ UNCHANGED touched /\ Called(NoticesOwnCode)
HiddenWrite == window /\ weights' \in Weights /\ UNCHANGED <<settings, told, cache, old, kvledger, own, window, touched, broken>>
Tell ==
  /\ weights \in Versions /\ told' = weights /\ window' = FALSE /\ touched' = fixed
  /\ UNCHANGED <<settings, weights, cache, old, kvledger, own, broken>>

(* Another connector's load within a step may leave any KV in the cache. *)
SiblingLoads ==
  /\ ~fresh /\ Doubt = "NONE" /\ mute' = TRUE /\ cache' = {"mixed"}
  /\ UNCHANGED <<settings, weights, told, old, epoch, fresh, seen, doubt, content, own, window, touched, broken>>

(* ---- A request: kvledger chooses the epoch.  The request then loads, and saves what it computes on top of vLLM's cache. *)
If(condition, rule) == IF condition THEN {rule} ELSE {}
Serve(looks, digest) ==
  LET due == looks /\ Doubt # "NONE"
      changed == due /\ ~IsEqual(digest)
      named == due /\ fresh /\ NamesEpoch
      forgets == due /\ ~changed /\ Forgets
      before == IF changed \/ forgets THEN {} ELSE own
      bare == Doubt = "RESET" /\ weights = "start" /\ content = "start"
  IN /\ epoch' = IF named THEN <<"version", told>> ELSE IF changed THEN NameOf(digest) ELSE IF forgets THEN Private ELSE epoch
     /\ content' = IF due THEN digest ELSE content
     /\ mute' = IF changed THEN MuteAfterChange ELSE mute
     /\ fresh' = FALSE /\ window' = FALSE
     /\ IF looks THEN seen' = told /\ doubt' = "NONE" ELSE UNCHANGED <<seen, doubt>>
     /\ old' = (old \/ (changed /\ cache # {}))
     /\ cache' = (IF changed /\ Outdates THEN {} ELSE cache) \cup {weights} \cup If(old' /\ ~InheritsOld, "mixed")
     /\ LET saved == IF mute' THEN {} ELSE cache'
            loaded == IF epoch' = Private THEN before ELSE {epoch'[2]}
            read == due /\ digest # "unknown" /\ ~named
        IN /\ own' = IF epoch' = Private THEN before \cup saved ELSE {}
           /\ broken' = UNION {broken, If(~(saved \cup loaded \subseteq {weights}), "names"),
                               If(read /\ weights = content /\ ~bare /\ epoch' # epoch, "keeps"),
                               If(read /\ weights # content /\ epoch' # <<"content", weights>>, "shares"),
                               If(read /\ bare /\ loaded # {}, "forgets"),
                               If(mute' /\ ~mute, "saves")}
     /\ UNCHANGED <<settings, weights, told, touched>>
Reading == IF reads THEN Digest ELSE "unknown"
Request == TRUE /\ Serve(TRUE, Reading)
BlindRequest == reads /\ Serve(TRUE, "unknown")  \* a rank sleeps, or its reading fails
Step == ~fresh /\ Serve(StepLooks, Reading)  \* of a request that runs already

Next == \/ Reset \/ Pause \/ ResetRefused \/ ResetSparesConnector \/ ServerResets \/ Write \/ OwnCode \/ HiddenWrite \/ Tell
        \/ SiblingLoads \/ Request \/ BlindRequest \/ Step
Spec == Init /\ [][Next]_vars

(* ---- Properties *)
TypeOK == /\ weights \in Weights /\ content \in Weights \cup {"unknown"} /\ cache \cup own \subseteq Weights \cup {"mixed"}
          /\ epoch \in ({"content", "version"} \X (Weights \cup {"default"})) \cup {Private}

(* A request loads only KV of the engine's weights, and saves only KV that the epoch's name stands for. *)
NamesMeanWeights == "names" \notin broken

(* Equal weights keep their keys.  The keys of new weights depend on nothing but these weights, so replicas share. *)
EqualWeightsShare == broken \cap {"keeps", "shares"} = {}

(* A reset that belongs to no update and no pause hides what was stored, on an engine with the weights of its start. *)
BareResetForgets == "forgets" \notin broken

(* New weights never mute an engine. *)
GoesOnSaving == "saves" \notin broken

(* With fixed_weights, an engine keeps the keys of its start until a call writes weights or vLLM is told a version. *)
FixedWeightsShare == fixed /\ ~touched => epoch = Start
=============================================================================
