(ns jepsen.mokv.phase
  "Decides when the faults end. A busy machine needs more than the time limit for what the checkers must see."
  (:require [jepsen [generator :as gen]
                    [util :as util]]
            [jepsen.mokv.nemesis :as nemesis]))

(def overtime-s
  "The longest time that the faults go on after the time limit. The checkers then tell what is missing."
  300)

(defrecord Phase [limit start faults awaited? nemesis-events gen]
  gen/Generator
  (op [this test context]
    (when-not (and start (empty? faults) (not awaited?) (<= (+ start limit) (:time context)))
      (when-let [[op gen] (gen/op gen test context)]
        [op (assoc this :gen gen, :start (or start (:time op)))])))

  (update [this test context event]
    ; Until its first operation, a phase gets the last completions of the phase before it.
    (if-not start
      this
      (cond-> (assoc this :gen (gen/update gen test context event))
        (= :nemesis (:process event))   (assoc :nemesis-events (conj nemesis-events event))
        (:healed? event)                (assoc :faults (nemesis/without-effect faults nemesis-events))
        (and awaited? (awaited? event)) (assoc :awaited? nil)))))

(defn until-complete
  "Returns the operations of `gen` until `limit-s` has passed, each of `faults` has taken effect and was healed,
  and an operation has satisfied `awaited?`, unless that is nil."
  [limit-s faults awaited? gen]
  (gen/time-limit (+ limit-s overtime-s)
                  (Phase. (util/secs->nanos limit-s) nil faults awaited? [] gen)))
