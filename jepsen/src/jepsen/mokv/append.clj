(ns jepsen.mokv.append
  "Reads lists and appends to them, several in one transaction, and has Elle look for cycles between these
  transactions.

  A transaction reads its lists, and then writes the longer ones if none has changed since."
  (:require [clojure.edn :as edn]
            [elle.list-append :as elle]
            [jepsen.client :as client]
            [jepsen.mokv.client :as c]
            [jepsen.tests.cycle.append :as append]))

(def value-format
  "Lists are padded to 32 KiB, so that the log of a minute leads to snapshots."
  "%-32768s")

(def lists-at-once
  "The number of lists that are in use at the same time. With fewer, more transactions are refused."
  10)

(defn- key-of [list] (str "append/" list))

(defn- execute
  "Returns a transaction with the answers of its reads, and a map of the keys that it changes to their new
  lists. `lists` returns the list that a key has before it."
  [txn lists]
  (reduce (fn [[txn changed] [f k v]]
            (let [key  (key-of k)
                  list (or (changed key) (lists key))]
              (if (= :r f)
                [(conj txn [f k list]) changed]
                [(conj txn [f k v]) (assoc changed key (conj (vec list) v))])))
          [[] {}]
          txn))

(defrecord Client [channel]
  client/Client
  (open! [this test node] (assoc this :channel (c/connect test node)))
  (setup! [_ _])
  (invoke! [_ _ op]
    (c/with-errors [channel op true]
      (let [found         (c/fetch-some channel (distinct (map (comp key-of second) (:value op))))
            [txn changed] (execute (:value op) (comp edn/read-string :value found))
            done          (assoc op :type :ok, :value txn)]
        (if (empty? changed)
          done
          (c/with-errors [channel op false]
            (if (c/put-if-unchanged! channel
                                     (update-vals found :revision)
                                     (update-vals changed #(format value-format %)))
              done
              (assoc op :type :fail)))))))
  (teardown! [_ _])
  (close! [_ _] (c/close! channel)))

(defn- generator
  "Returns transactions on the lists from `first-list` on."
  [first-list]
  (for [op (elle/gen {:key-dist :uniform, :key-count lists-at-once})]
    (update op :value (partial mapv (fn [[f k v]] [f (+ first-list k) v])))))

(defn workload [_]
  {:client      (Client. nil)
   :permissions [[:read-write "append/"]]
   :checker     (append/checker {:consistency-models [:strict-serializable]})
   :generator   generator})
