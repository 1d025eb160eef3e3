(ns jepsen.mokv.register
  "Reads, writes and removes single keys, and has Knossos look for an order that explains every answer."
  (:require [clojure.string :as str]
            [jepsen [checker :as checker]
                    [client :as client]
                    [generator :as gen]
                    [independent :as independent]]
            [jepsen.checker.timeline :as timeline]
            [jepsen.mokv.client :as c]
            [knossos.model :as model]))

(def absent
  "The value of a key that does not exist. Knossos takes nil for an unknown value."
  :absent)

(def value-format
  "Values are padded to 32 KiB, so that the log of a minute leads to snapshots."
  "%-32768d")

(defn- parse
  "Returns the number that was written as `text`, or :damaged if no write has that text."
  [text]
  (let [number (parse-long (str/trim text))]
    (if (and number (= text (format value-format number))) number :damaged)))

(defrecord Client [channel stale?]
  client/Client
  (open! [this test node] (assoc this :channel (c/connect test node)))
  (setup! [_ _])
  (invoke! [_ _ op]
    (let [[k v] (:value op)
          key   (str "register/" k)]
      (c/with-errors [channel op (= :read (:f op))]
        (case (:f op)
          :read  (let [found (c/fetch channel key stale?)]
                   (assoc op :type :ok, :value (independent/tuple
                                                 k (if found (parse (:value found)) absent))))
          :write (do (if (= absent v)
                       (c/delete! channel key)
                       (c/put! channel key (format value-format v)))
                     (assoc op :type :ok))
          :cas   (let [[old new] (map #(format value-format %) v)]
                   (assoc op :type (if (c/put-if-equal! channel key old new) :ok :fail)))))))
  (teardown! [_ _])
  (close! [_ _] (c/close! channel)))

(defn- read-op [_ _] {:f :read})
(defn- write-op [_ _] {:f :write, :value (rand-int 5)})
(defn- delete-op [_ _] {:f :write, :value absent})
(defn- cas-op [_ _] {:f :cas, :value [(rand-int 5) (rand-int 5)]})

(defn- workload-of [opts ops stale?]
  {:client      (map->Client {:stale? stale?})
   :permissions [[:read-write "register/"]]
   :checker     (independent/checker
                  (checker/compose
                    {:linear   (checker/linearizable {:model (model/cas-register absent)})
                     :timeline (timeline/html)}))
   :generator   (fn [first-key]
                  (independent/concurrent-generator
                    (* 2 (count (:nodes opts)))
                    (iterate inc first-key)
                    (fn [_]
                      (gen/limit (:ops-per-key opts)
                                 ; A write blocks at a member that is cut off, so one thread of each only reads.
                                 (cond->> (gen/mix ops)
                                   stale? (gen/reserve (count (:nodes opts)) read-op))))))})

(defn workload
  "Reads and writes."
  [opts]
  (workload-of opts [read-op write-op] false))

(defn delete-workload
  "Reads, writes and deletes."
  [opts]
  (workload-of opts [read-op write-op delete-op] false))

(defn cas-workload
  "Reads, writes, and writes that depend on the value before them."
  [opts]
  (workload-of opts [read-op write-op cas-op] false))

(defn- must-fail
  "Returns a checker that succeeds only if `checker` finds an error."
  [checker]
  (reify checker/Checker
    (check [_ test history opts]
      (let [result (checker/check checker test history opts)]
        {:valid? (false? (:valid? result)), :expected-error result}))))

(defn stale-workload
  "Reads that may be stale. The test succeeds if Knossos finds an error: this shows that the checker works."
  [opts]
  (update (workload-of opts [read-op write-op] true) :checker must-fail))
