(ns jepsen.mokv.txn
  "Writes single keys, reads several with one List, and has Elle look for cycles between these
  transactions.

  mökv has no append. But the revision of each write tells where it stands among all writes of its key,
  so each value that was read stands for the list of values up to it, as if writes had appended."
  (:require [jepsen [checker :as checker]
                    [client :as client]
                    [history :as h]]
            [jepsen.mokv.client :as c]
            [jepsen.tests.cycle.append :as append]))

(def prefix "txn/")

(def keys-at-once
  "The number of keys that are in use at the same time."
  4)

(def writes-per-key 100)

(defrecord Client [channel]
  client/Client
  (open! [this test node] (assoc this :channel (c/connect test node)))
  (setup! [_ _])
  (invoke! [_ _ op]
    (let [[[f k v]] (:value op)]
      (c/with-errors [channel op (= :r f)]
        (case f
          :append (assoc op :type :ok, :revision (c/put! channel (str prefix k) (str v)))
          :r      (let [found (c/fetch-all channel prefix)]
                    (assoc op :type :ok, :value (mapv (fn [[_ k]] [:r k (found (str prefix k))])
                                                      (:value op))))))))
  (teardown! [_ _])
  (close! [_ _] (c/close! channel)))

(defn- versions
  "Returns the [key revision value] of each write that an operation shows."
  [{:keys [value revision]}]
  (for [[f k v] value
        :when   (or (= :append f) v)]
    (if (= :append f)
      [k revision v]
      [k (:revision v) (parse-long (:value v))])))

(defn- writes
  "Returns the [key revision value] of each write that a history shows, in order."
  [history]
  (->> (h/oks history) (mapcat versions) distinct sort))

(defn- conflicts
  "Returns the writes of different values that have the same key and revision."
  [history]
  (->> (writes history)
       (partition-by (juxt first second))
       (filter next)))

(defn appends
  "Returns the history as if each write had appended to its key."
  [history]
  (let [order (group-by first (writes history))
        lists (update-vals order #(mapv peek %))
        until (update-vals order #(zipmap (map second %) (range 1 Long/MAX_VALUE)))]
    (h/map (fn [op]
             (if (h/ok? op)
               (assoc op :value (mapv (fn [[f k v]]
                                        [f k (cond (= :append f) v
                                                   v (subvec (lists k) 0 (get-in until [k (:revision v)])))])
                                      (:value op)))
               op))
           history)))

(defn checker []
  (let [elle (append/checker {:consistency-models [:strict-serializable]})]
    (reify checker/Checker
      (check [_ test history opts]
        (let [history (h/client-ops history)]
          (if-let [conflicts (seq (conflicts history))]
            {:valid? false, :same-revision (take 5 conflicts)}
            (checker/check elle test (appends history) opts)))))))

(defn- group
  "Returns the keys that are in use while the `n`th value is written."
  [n]
  (let [first-key (* keys-at-once (quot n (* keys-at-once writes-per-key)))]
    (range first-key (+ first-key keys-at-once))))

(defn- txn [n]
  {:f     :txn
   :value (if (zero? (mod n 5))
            (mapv (fn [k] [:r k nil]) (group n))
            [[:append (rand-nth (group n)) n]])})

(defn workload [_]
  {:client      (Client. nil)
   :permissions [[:write prefix] [:read ""]]
   :checker     (checker)
   :generator   (fn [n] (map txn (iterate inc n)))})
