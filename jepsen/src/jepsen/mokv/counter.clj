(ns jepsen.mokv.counter
  "Adds 1 to counters, and reads all of them at once.

  Each add has a number, which is the `:value` of its operation and selects its counter. An add with an unknown
  outcome may or may not count, so it widens the bounds of that counter. The adds move on to a new counter
  from time to time, or the bounds would grow wide enough to hide an add that was applied twice.

  With receipts, the number is also an idempotency key. The transaction then adds only if that key is missing,
  and creates it. Such an add is repeated until its outcome is known, so the bounds meet in the end."
  (:require [jepsen [checker :as checker]
                    [client :as client]
                    [generator :as gen]
                    [history :as h]]
            [jepsen.mokv [client :as c]
                         [recovery :as recovery]]))

(def prefix "counter/")

(def adds-per-counter 500)

(def receipt-ttl-s
  "Receipts outlast a test. An add that is repeated after its receipt has expired counts twice."
  3600)

(def padding
  "Each add also writes 32 KiB, so that the log of a minute leads to snapshots."
  {"padding/" (format "%32768s" "")})

(defn- counter-of [add]
  (quot add adds-per-counter))

(defn- add!
  "Completes an add. Its `:sum` is nil if an earlier attempt has left a receipt."
  [channel {add :value, :as op} receipts?]
  (let [receipt (when receipts? {:key (str "receipt/" add), :ttl-s receipt-ttl-s})]
    (c/with-errors [channel op false]
      (assoc op :type :ok, :sum (c/add! channel (str prefix (counter-of add)) 1 padding receipt)))))

(defn- read!
  "Completes a read with a map of all counters to their values."
  [channel op]
  (c/with-errors [channel op true]
    (assoc op :type :ok, :value (-> (c/fetch-range channel prefix)
                                    (update-keys #(parse-long (subs % (count prefix))))
                                    (update-vals parse-long)))))

; All clients share `unknown`, the set of adds whose outcome is unknown.
(defrecord Client [channel receipts? unknown]
  client/Client
  (open! [this test node] (assoc this :channel (c/connect test node)))
  (setup! [_ _])
  (invoke! [_ _ op]
    (case (:f op)
      :read (read! channel op)
      :add  (let [done (add! channel op receipts?)]
              (case (:type done)
                :ok   (swap! unknown disj (:value op))
                :info (swap! unknown conj (:value op))
                :fail nil)
              done)))
  (teardown! [_ _])
  (close! [_ _] (c/close! channel)))

(defn- seen
  "Returns a map of the counters that a successful operation has seen to their values."
  [{:keys [f value sum]}]
  (cond (= :read f) value
        sum         {(counter-of value) sum}))

(defn- out-of-bounds
  "Returns the values that a successful operation must not have seen. `lowest` has the least value of each counter
  before the operation began, and `attempted` the adds of each that may have been applied before it ended."
  [{:keys [f index] :as op} lowest attempted]
  ; A counter that a read lacks is 0. An add sees its own effect.
  (for [[counter value] (cond->> (seen op) (= :read f) (merge (update-vals lowest (constantly 0))))
        :let            [least (cond-> (lowest counter 0) (= :add f) inc)
                         most  (count (attempted counter))]
        :when           (not (<= least value most))]
    {:index index, :counter counter, :value value, :bounds [least most]}))

(defn- note
  "Adds `add` to a map of counters to sets of adds."
  [adds add]
  (update adds (counter-of add) (fnil conj #{}) add))

(defn- on-invoke [state {:keys [f process value]} failed?]
  (cond-> (assoc-in state [:lowest-before process] (:lowest state))
    (and (= :add f) (not failed?)) (update :attempted note value)))

(defn- on-ok [{:keys [lowest lowest-before attempted acknowledged] :as state} {:keys [f process value] :as op}]
  (let [acknowledged (cond-> acknowledged (= :add f) (note value))]
    (-> state
        (update :out-of-bounds into (out-of-bounds op (lowest-before process) attempted))
        (assoc :acknowledged acknowledged
               :lowest       (merge-with max lowest (seen op) (update-vals acknowledged count))))))

(defn- bounds
  "Follows the bounds of all counters through a history. Returns the values that were `:out-of-bounds`, and the
  adds of each counter that were `:attempted` and `:acknowledged`."
  [history]
  (reduce (fn [state op]
            (case (:type op)
              :invoke (on-invoke state op (h/fail? (h/completion history op)))
              :ok     (on-ok state op)
              state))
          {:lowest {}, :lowest-before {}, :attempted {}, :acknowledged {}, :out-of-bounds []}
          history))

(defn- duplicates
  "Returns the groups of operations for which `f` returns the same."
  [f ops]
  (filter next (vals (group-by f ops))))

(defn checker
  "Returns a checker that needs the counters to be linearizable, and the history to end with a read. With
  `exact?`, it also needs each add to have a known outcome."
  [exact?]
  (reify checker/Checker
    (check [_ _ history _]
      (let [ops     (h/client-ops history)
            adds    (filter #(= :add (:f %)) (h/oks ops))
            applied (filter :sum adds)
            {:keys [out-of-bounds attempted acknowledged]} (bounds ops)
            unknown (- (count (mapcat val attempted)) (count (mapcat val acknowledged)))
            errors  {:out-of-bounds out-of-bounds
                     :same-sum      (duplicates seen applied)
                     :applied-twice (duplicates :value applied)}]
        (assoc (update-vals errors #(vec (take 5 %)))
               :valid?         (cond (some seq (vals errors))                        false
                                     (not= [:ok :read] ((juxt :type :f) (last ops))) :unknown
                                     (and exact? (pos? unknown))                     :unknown
                                     :else                                           true)
               :applied        (count applied)
               :receipts-found (- (count adds) (count applied))
               :unknown        unknown)))))

(defn- generator
  "Returns reads, and adds with the numbers from `first-add` on."
  [first-add]
  (for [n (iterate inc first-add)]
    (if (zero? (mod n 10)) {:f :read} {:f :add, :value n})))

(defn workload
  "Adds that are sent once."
  [_]
  {:client          (Client. nil false (atom #{}))
   :permissions     [[:read-write prefix] [:read-write "receipt/"] [:write "padding/"]]
   :checker         (checker false)
   :generator       generator
   :final-generator {:f :read}})

(defn- with-repeats
  "Turns one add in five into a repeat of an add whose outcome is unknown. If there is none, it repeats the add
  before it, which may still be in flight."
  [unknown operations]
  (gen/map (fn [{:keys [f value] :as op}]
             (if (and (= :add f) (= 4 (mod value 5)))
               (assoc op :value (or (first @unknown) (dec value)))
               op))
           operations))

(defn receipts-workload
  "Adds with idempotency keys.

  The generator repeats them, and not the client: the last faults are healed only after all operations have
  ended, so an operation must not wait for the cluster to recover."
  [opts]
  (let [unknown (atom #{})
        settle  (fn [] (when-let [add (first @unknown)] {:f :add, :value add}))]
    (assoc (workload opts)
           :client          (Client. nil true unknown)
           :checker         (checker true)
           :generator       (comp (partial with-repeats unknown) generator)
           :final-generator (gen/phases (gen/time-limit recovery/limit-s settle) {:f :read}))))
