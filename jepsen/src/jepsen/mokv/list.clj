(ns jepsen.mokv.list
  "Every process counts up in a key of its own, and each List must show all counters at one moment.

  Any two such moments are ordered: no counter is lower in the later one. So the lists, sorted by the
  sums of their counters, must never fall in any counter. And no list may be older than its request."
  (:require [jepsen [checker :as checker]
                    [client :as client]
                    [history :as h]]
            [jepsen.mokv.client :as c]))

(def prefix "list/")

(defrecord Client [channel value]
  client/Client
  ; Jepsen opens a client for each process. A process ends with a write whose outcome is unknown, so
  ; a counter never has two writes at once.
  (open! [_ test node] (Client. (c/connect test node) (atom 0)))
  (setup! [_ _])
  (invoke! [_ _ op]
    (c/with-errors [channel op (= :read (:f op))]
      (case (:f op)
        :count (let [value (swap! value inc)]
                 (c/put! channel (str prefix (:process op)) (str value))
                 (assoc op :type :ok, :value value))
        :read  (assoc op :type :ok, :value (update-vals (c/fetch-all channel prefix)
                                                        (comp parse-long :value))))))
  (teardown! [_ _])
  (close! [_ _] (c/close! channel)))

(defn- ordered?
  "Returns whether no counter of `earlier` is lower in `later`."
  [[earlier later]]
  (every? (fn [[counter value]] (<= value (get later counter 0))) earlier))

(defn- stale
  "Returns the lists that lack a count which was acknowledged before they were asked for."
  [history]
  (->> history
       (reduce (fn [{:keys [counted asked] :as state} {:keys [type f process value]}]
                 (case [type f]
                   [:ok :count]    (assoc-in state [:counted (str prefix process)] value)
                   [:invoke :read] (assoc-in state [:asked process] counted)
                   [:ok :read]     (cond-> state
                                     (not (ordered? [(asked process) value])) (update :stale conj value))
                   state))
               {})
       :stale))

(defn checker []
  (reify checker/Checker
    (check [_ _ history _]
      (let [lists     (->> (h/oks history)
                           (filter #(= :read (:f %)))
                           (map :value)
                           (sort-by #(reduce + (vals %))))
            unordered (remove ordered? (partition 2 1 lists))
            stale     (stale history)]
        {:valid?    (cond (or (seq unordered) (seq stale)) false
                          (apply = {} {} lists)            :unknown
                          :else                            true)
         :lists     (count lists)
         :unordered (take 5 unordered)
         :stale     (take 5 stale)}))))

(defn workload [_]
  {:client      (Client. nil nil)
   :permissions [[:write prefix] [:read ""]]
   :checker     (checker)
   :generator   (fn [_] (cycle (cons {:f :read} (repeat 9 {:f :count}))))})
