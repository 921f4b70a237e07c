-------------------------------- MODULE Epochs --------------------------------
(* Which keys an engine uses, and what it saves, while vLLM resets its cache and changes its model.

   Engines meet only in the names of epochs.  A shared name means certain weights: those of the start, those with a version, or
   those with a digest.  So the model has one engine: if each engine loads and saves under a name only with the weights that the
   name means, no engine gets KV of other weights.  Weights are named like their version.

   A digest can show that the model has changed, but not that it is unchanged: code can *steer* the model, for example through
   a global variable.  tests/formal/model/test_epochs.py runs scheduler/epochs.py along every edge.                                    *)
EXTENDS Naturals
VARIABLES fixed,    \* the setting fixed_weights
          run,      \* the setting training_run is given
          reads,    \* how much of the weights kvledger could read at the start: "all", "some" or "none"
          weights,  \* what the ranks compute with
          told,     \* the version that vLLM was told last
          cache,    \* the weights of the KV in vLLM's own cache, as far as its marks allow a save
          old,      \* vLLM has outdated KV: in its cache, in a running request, or as the output of an encoder
          epoch,    \* <<how it is named, the weights that it means>>, or Private: a name that no other engine has
          mute,     \* the engine saves nothing
          fresh,    \* no request has come since the start or the last reset
          seen,     \* the last version that cannot name new weights any more
          doubt,    \* the strongest sign of a change since the last request
          content,  \* the digest of the last reading, or "unknown"
          known,    \* the digest of the last complete reading, or "unknown"
          wasAlone, \* the engine has had a private epoch
          own,      \* history: the weights of the KV that the engine has saved in its private epoch
          window,   \* history: vLLM has reset the connector, and neither a request nor a version has come since
          touched,  \* history: with fixed_weights, a call has written weights, or vLLM was told a version
          broken    \* history: the rules that a request has broken
settings == <<fixed, run, reads>>
vllm == <<weights, told, cache, old>>
readings == <<content, known>>
kvledger == <<epoch, mute, fresh, seen, doubt, readings, wasAlone>>
vars == <<settings, vllm, kvledger, own, window, touched, broken>>
Versions == {"v1", "v2"}
Weights == Versions \cup {"start"}
Models == Weights \cup {"steered"}  \* "steered" has the tensors of the start, and computes different KV
Start == <<"start", "start">>
Private == <<"private", "none">>

Tensors(model) == IF model = "steered" THEN "start" ELSE model
(* v1 and v2 differ only in a tensor that a partial reading lacks. *)
Visible(model) == IF reads = "none" THEN "unknown" ELSE IF reads = "some" /\ model = "v2" THEN "v1" ELSE Tensors(model)

Signs == <<"NONE", "HINT", "RESET", "UPDATE", "CODE", "ADAPTER">>
Strength(sign) == CHOOSE i \in DOMAIN Signs : Signs[i] = sign
Stronger(a, b) == IF Strength(a) > Strength(b) THEN a ELSE b
If(condition, rule) == IF condition THEN {rule} ELSE {}

(* ---- What kvledger decides.  Each mutant replaces one definition. *)
Doubt == IF told # seen THEN Stronger(doubt, "UPDATE") ELSE doubt
KeepsEpoch == reads = "all" \/ (fixed /\ Doubt = "NONE")
NoticesWrite == TRUE
NoticesOwnCode == ~fixed
NoticesReset == reads # "none" /\ ~fixed
NoticesHint == reads # "none" /\ ~fixed
NoticesIdle == reads # "none" /\ ~fixed
DoubtAtReset == Doubt
DoubtAtCall(sign) == Stronger(doubt, sign)
SeenAtWrite == told
SeenAtReset == IF fresh THEN seen ELSE told
MuteAfterRefusal == IF KeepsEpoch THEN mute ELSE TRUE
MuteAfterChange == mute
NamesEpoch == run /\ told # seen
Digest == Visible(weights)
IsEqual(digest) == digest # "unknown" /\ digest = content
IsComplete(digest) == digest # "unknown" /\ reads = "all"
IsUpdate(digest) == digest # known \/ Doubt = "ADAPTER"
NameOf(digest) == IF digest = "start" /\ ~wasAlone THEN Start ELSE <<"content", digest>>
Suspects == Doubt \in {"RESET", "CODE"}  \* an equal digest does not clear these signs
IsLateReset == known # "start" /\ epoch # Private
Outdates(digest) == TRUE
InheritsOld == TRUE
StepLooks == TRUE

Choice(digest) ==
  IF fresh /\ NamesEpoch THEN "version"
  ELSE IF ~IsComplete(digest) THEN (IF IsEqual(digest) /\ Doubt = "HINT" THEN "stay" ELSE "isolate")
  ELSE IF IsUpdate(digest) THEN (IF IsEqual(digest) /\ epoch # Private THEN "stay" ELSE "content")
  ELSE IF IsEqual(digest) /\ ~Suspects THEN "stay" ELSE "isolate"

Init == /\ fixed \in BOOLEAN /\ run \in BOOLEAN /\ reads \in {"all", "some", "none"}
        /\ weights = "start" /\ told = "default" /\ cache = {} /\ old = FALSE
        /\ epoch = Start /\ mute = FALSE /\ fresh = TRUE /\ seen = "default" /\ doubt = "NONE" /\ wasAlone = FALSE
        /\ content = Visible("start") /\ known = IF reads = "all" THEN "start" ELSE "unknown"
        /\ own = {} /\ window = FALSE /\ touched = FALSE /\ broken = {}

(* ---- Resets: /pause, /sleep and /reset_prefix_cache.  vLLM refuses while blocks are in use, and may spare the connector. *)
AfterReset(sign) ==
  /\ doubt' = IF NoticesReset THEN Stronger(DoubtAtReset, IF reads = "all" THEN sign ELSE "HINT") ELSE DoubtAtReset
  /\ IF KeepsEpoch THEN UNCHANGED <<epoch, own, wasAlone>> ELSE epoch' = Private /\ own' = {} /\ wasAlone' = TRUE
Emptied ==
  /\ cache' = {} /\ old' = FALSE /\ mute' = FALSE /\ fresh' = TRUE /\ seen' = SeenAtReset
  /\ window' = (~fixed /\ (window \/ ~fresh \/ told = seen))
  /\ UNCHANGED <<settings, weights, told, readings, touched>>
Reset == AfterReset("RESET") /\ Emptied /\ UNCHANGED broken
Pause == AfterReset("UPDATE") /\ Emptied /\ UNCHANGED broken
(* A trainer's reset may reach a server just after the first request, and must not end the sharing of the new weights. *)
RemoteReset ==
  /\ AfterReset(IF IsLateReset THEN "HINT" ELSE "RESET") /\ Emptied
  /\ broken' = broken \cup If(epoch[2] \in Versions /\ known \in Versions /\ doubt = "NONE" /\ doubt' = "RESET", "keeps")
ResetRefused ==
  /\ cache # {} /\ AfterReset("RESET") /\ mute' = MuteAfterRefusal
  /\ UNCHANGED <<settings, vllm, fresh, seen, readings, window, touched, broken>>

(* A trainer may write without a call, and reset only vLLM's cache.  The write must then change a weight that can be read.
   A server reads the weights within that reset, so that the next request need not wait.                               *)
Noticeable == {w \in Weights : Visible(w) # content}
Spared(atOnce) ==
  /\ UNCHANGED <<settings, told, epoch, mute, fresh, seen, readings, wasAlone, own, window, touched, broken>>
  /\ weights' \in {weights} \cup IF ~fixed /\ told = seen THEN Noticeable ELSE {}
  /\ cache' = {} /\ old' = FALSE
  /\ doubt' = IF NoticesHint /\ ~(atOnce /\ IsEqual(Digest')) THEN Stronger(doubt, "HINT") ELSE doubt
ResetSparesConnector == TRUE /\ Spared(FALSE)  \* the conjunction keeps the action's name in TLC's graph
ServerResets == reads # "none" /\ Spared(TRUE)

(* A program may write into the model of its idle engine, and need not reset anything.  Its next request raises the doubt. *)
IdleWrite ==
  /\ UNCHANGED <<settings, told, cache, old, epoch, mute, fresh, seen, readings, wasAlone, own, window, touched, broken>>
  /\ weights' \in {weights} \cup IF ~fixed /\ told = seen THEN Noticeable ELSE {}
  /\ doubt' = IF NoticesIdle THEN Stronger(doubt, "HINT") ELSE doubt

(* ---- Changes.  ASSUMED: a version is true when it is told.  With fixed_weights, only vLLM's own calls write weights.
   Without it, weights that cannot be read may also change without any call, but only between a reset and the next request
   or version.
   Only a call of unknown code begins or ends the steering.                                                            *)
Written == IF "steered" \in cache \cup own \cup {weights} THEN Versions \cup {weights} ELSE Weights
Called(noticed, sign) ==
  /\ IF noticed THEN doubt' = DoubtAtCall(sign) /\ seen' = SeenAtWrite ELSE UNCHANGED <<doubt, seen>>
  /\ UNCHANGED <<settings, told, cache, old, epoch, mute, fresh, readings, wasAlone, own, window, broken>>
Write == weights' \in Written /\ touched' = fixed /\ Called(NoticesWrite, "UPDATE")
OwnCode == weights' \in (IF fixed THEN {weights} ELSE Models) /\ UNCHANGED touched /\ Called(NoticesOwnCode, "CODE")
OwnCodeWritesAdapter == reads = "all" /\ UNCHANGED <<weights, touched>> /\ Called(NoticesOwnCode, "ADAPTER")
HiddenWrite == window /\ weights' \in Written /\ UNCHANGED <<settings, told, cache, old, kvledger, own, window, touched, broken>>
Tell ==
  /\ weights \in Versions /\ told' = weights /\ window' = FALSE /\ touched' = fixed
  /\ UNCHANGED <<settings, weights, cache, old, kvledger, own, broken>>

(* Another connector's load within a step may leave any KV in the cache. *)
SiblingLoads ==
  /\ ~fresh /\ Doubt = "NONE" /\ mute' = TRUE /\ cache' = {"mixed"}
  /\ UNCHANGED <<settings, weights, told, old, epoch, fresh, seen, doubt, readings, wasAlone, own, window, touched, broken>>

(* ASSUMED: a model that has just got new weights or a new adapter is not steered.  Trainers write through unknown code, so
   replicas could never share without this assumption.  StartStaysClean limits the harm if it is false.  So does the code,
   which also names the calls that have isolated the engine in its later epochs.  That only splits the epochs of this model. *)
IsTrained == reads = "all" /\ (Tensors(weights) # known \/ doubt = "ADAPTER")
UpdatesAreVisible == IsTrained => weights # "steered"

(* ---- A request: kvledger chooses the epoch.  The request then loads, and saves what it computes on top of vLLM's cache. *)
Serve(looks, digest) ==
  LET due == looks /\ Doubt # "NONE"
      choice == IF due THEN Choice(digest) ELSE "stay"
      leaves == choice # "stay"
      before == IF leaves THEN {} ELSE own
  IN /\ UpdatesAreVisible
     /\ epoch' = CASE choice = "version" -> <<"version", told>>
                   [] choice = "content" -> NameOf(digest)
                   [] choice = "isolate" -> Private
                   [] choice = "stay" -> epoch
     /\ wasAlone' = (wasAlone \/ epoch' = Private)
     /\ content' = IF due THEN digest ELSE content
     /\ known' = IF due /\ IsComplete(digest) THEN digest ELSE known
     /\ mute' = IF leaves THEN MuteAfterChange ELSE mute
     /\ fresh' = FALSE /\ window' = FALSE
     /\ IF looks THEN seen' = told /\ doubt' = "NONE" ELSE UNCHANGED <<seen, doubt>>
     /\ old' = (old \/ (leaves /\ cache # {}))
     /\ cache' = (IF leaves /\ Outdates(digest) THEN {} ELSE cache) \cup {weights} \cup If(old' /\ ~InheritsOld, "mixed")
     /\ LET saved == IF mute' THEN {} ELSE cache'
            loaded == IF epoch' = Private THEN before ELSE {epoch'[2]}
            read == due /\ digest # "unknown" /\ choice # "version"
            same == read /\ Visible(weights) = content
            quiet == Doubt = "HINT" \/ (Doubt = "UPDATE" /\ reads = "all")
        IN /\ own' = IF epoch' = Private THEN before \cup saved ELSE {}
           /\ broken' = UNION {broken, If(~(saved \cup loaded \subseteq {weights}), "names"),
                               If(same /\ quiet /\ leaves, "keeps"),
                               If(read /\ IsTrained /\ epoch'[2] # weights, "shares"),
                               If(same /\ Doubt = "RESET" /\ loaded # {}, "forgets"),
                               If(mute' /\ ~mute, "saves")}
     /\ UNCHANGED <<settings, weights, told, touched>>
Request == TRUE /\ Serve(TRUE, Digest)
BlindRequest == reads # "none" /\ Serve(TRUE, "unknown")  \* a rank sleeps, or its reading fails
Step == ~fresh /\ Serve(StepLooks, Digest)  \* of a request that runs already

Next == \/ Reset \/ RemoteReset \/ Pause \/ ResetRefused \/ ResetSparesConnector \/ ServerResets
        \/ Write \/ OwnCode \/ OwnCodeWritesAdapter \/ HiddenWrite \/ IdleWrite \/ Tell
        \/ SiblingLoads \/ Request \/ BlindRequest \/ Step
Spec == Init /\ [][Next]_vars

(* ---- Properties *)
TypeOK == /\ weights \in Models /\ {content, known} \subseteq Weights \cup {"unknown"}
          /\ cache \cup own \subseteq Models \cup {"mixed"}
          /\ epoch \in ({"content", "version"} \X (Weights \cup {"default"})) \cup {Start, Private}

(* A request loads only KV of the engine's model, and saves only KV that the epoch's name stands for. *)
NamesMeanWeights == "names" \notin broken

(* Equal weights keep their keys unless unknown code has run.  Each update is named by its weights, so replicas share. *)
EqualWeightsShare == broken \cap {"keeps", "shares"} = {}

(* An engine that was isolated may still be steered, so it never shares with untouched engines again. *)
StartStaysClean == wasAlone => epoch # Start

(* A reset that belongs to no update and no pause hides what was stored. *)
BareResetForgets == "forgets" \notin broken

(* New weights never mute an engine. *)
GoesOnSaving == "saves" \notin broken

(* With fixed_weights, an engine keeps the keys of its start until a call writes weights or vLLM is told a version. *)
FixedWeightsShare == fixed /\ ~touched => epoch = Start
=============================================================================
