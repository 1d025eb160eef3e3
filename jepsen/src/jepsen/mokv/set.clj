(ns jepsen.mokv.set
  "Adds elements, each a key of its own, and reads all of them with one List. No element may vanish."
  (:require [jepsen [checker :as checker]
                    [client :as client]
                    [generator :as gen]]
            [jepsen.mokv.client :as c]))

(def prefix "set/")

(def adds-per-read
  "Reads are rare, because each returns all elements."
  200)

(defrecord Client [channel]
  client/Client
  (open! [this test node] (assoc this :channel (c/connect test node)))
  (setup! [_ _])
  (invoke! [_ _ op]
    (c/with-errors [channel op (= :read (:f op))]
      (case (:f op)
        :add  (do (c/put! channel (str prefix (:value op)) "")
                  (assoc op :type :ok))
        :read (assoc op :type :ok, :value (->> (c/fetch-all channel prefix)
                                               keys
                                               (map #(parse-long (subs % (count prefix))))
                                               (into (sorted-set)))))))
  (teardown! [_ _])
  (close! [_ _] (c/close! channel)))

(defn workload [_]
  {:client          (Client. nil)
   :permissions     [[:write prefix] [:read ""]]
   :checker         (checker/set-full {:linearizable? true})
   :generator       (fn [first-element]
                      (for [x (iterate inc first-element)]
                        (if (zero? (mod x adds-per-read)) {:f :read} {:f :add, :value x})))
   :final-generator (gen/until-ok {:f :read})})
