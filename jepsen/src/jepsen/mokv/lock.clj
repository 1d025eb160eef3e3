(ns jepsen.mokv.lock
  "Increments counters under locks. Some holders stall until their lease has expired.

  A holder reads the counter and writes the next number. The write compares only the fencing token, which is
  the revision that created the lock's key. So two holders at once would write the same number."
  (:require [jepsen [checker :as checker]
                    [client :as client]
                    [history :as h]]
            [jepsen.mokv.client :as c])
  (:import (io.grpc StatusRuntimeException)))

(def locks 4)

(def ttl-s
  "No lease is renewed. A waiter's lease thus ends before the deadline of its call."
  2)

(def stall-ms
  "The pause of a holder that stalls between its read and its write."
  3000)

(def holders-per-stall 100)

(defn- increment!
  "Completes an operation with a lease. `:lost` tells when the operation found the lease expired."
  [channel lease {:keys [value stall?] :as op}]
  (if-let [{:keys [key token]} (c/lock! channel (str "lock/" value) lease)]
    (let [counter (str "counter/" value)
          count   (-> (c/fetch channel counter false) (:value "0") parse-long inc)]
      (when stall?
        (Thread/sleep (long stall-ms)))
      (c/with-errors [channel op false]
        (if (c/put-if-created! channel key token {counter (str count)})
          (assoc op :type :ok, :token token, :count count)
          (assoc op :type :fail, :lost :holding))))
    (assoc op :type :fail, :lost :waiting)))

(defrecord Client [channel]
  client/Client
  (open! [this test node] (assoc this :channel (c/connect test node)))
  (setup! [_ _])
  (invoke! [_ _ op]
    (c/with-errors [channel op true]
      (let [lease (c/grant! channel ttl-s)
            done  (increment! channel lease op)]
        ; After a failure, the expiry of the lease releases the lock.
        (when (= :ok (:type done))
          (try (c/revoke! channel lease)
               (catch StatusRuntimeException _)))
        done)))
  (teardown! [_ _])
  (close! [_ _] (c/close! channel)))

(defn- fenced?
  "Returns whether an operation's write was refused because its lease had expired."
  [op]
  (= :holding (:lost op)))

(defn- checker []
  (reify checker/Checker
    (check [_ _ history _]
      (let [ops     (h/client-ops history)
            written (group-by :value (h/oks ops))
            unknown (frequencies (map :value (h/infos ops)))
            fenced  (filter fenced? ops)
            ; A forgotten lease would still block its lock after the recovery.
            healed  (:time (first (filter #(= :observe (:f %)) history)) 0)
            errors  {:unordered (for [holders (vals written)
                                      [a b]   (partition 2 1 (sort-by :token holders))
                                      :when   (not (and (< (:token a) (:token b)) (< (:count a) (:count b))))]
                                  [a b])
                     :too-high  (for [[lock holders] written
                                      op             holders
                                      :when          (< (+ (count holders) (unknown lock 0)) (:count op))]
                                  op)
                     :early     (filter #(and (:lost %)
                                              (< (- (:time %) (:time (h/invocation history %))) (* ttl-s 1e9)))
                                        ops)
                     :stuck     (remove (fn [lock] (some #(< healed (:time %)) (written lock))) (range locks))}]
        (assoc (update-vals errors #(vec (take 5 %)))
               :valid?     (cond (some seq (vals errors)) false
                                 (seq fenced)             true
                                 :else                    :unknown)
               :increments (update-vals written count)
               :fenced     (count fenced))))))

(defn workload [_]
  {:client      (Client. nil)
   :permissions [[:read-write "lock/"] [:read-write "counter/"]]
   :checker     (checker)
   :awaited?    fenced?
   :generator   (fn [_]
                  (repeatedly (fn [] {:f      :increment
                                      :value  (rand-int locks)
                                      :stall? (zero? (rand-int holders-per-stall))})))})
