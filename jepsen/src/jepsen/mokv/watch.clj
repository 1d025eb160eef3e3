(ns jepsen.mokv.watch
  "Writes pairs of keys, and watches them. Each operation resumes a watcher at the member of its thread.

  The acknowledged writes and all events form one log. Each response must be exactly the next part of that
  log. So events are ordered, complete, sent once and in whole revisions, and progress passes no event.
  A watcher that the servers' compaction has overtaken must be told so, and resumes after it."
  (:require [jepsen [checker :as checker]
                    [client :as client]
                    [generator :as gen]
                    [history :as h]]
            [jepsen.mokv.client :as c]))

(def watchers 5)

(def pairs 10)

(def writes-per-watch 50)

(def history-bytes
  "The servers compact at this size, and keep half of it: between 1,000 and 2,000 writes."
  "32Mi")

(def writes-per-late-watch
  "Watcher 0 resumes only after more writes than the history holds, so that it meets a compaction."
  3000)

(def final-rounds
  "The watches that a watcher gets to reach the end of the log. The first may meet a compaction, and the
  second the compaction that the last writes have caused."
  3)

(def watch-ms
  "The time for which an operation watches."
  1000)

(def padding
  "Each write also puts this value, unwatched, so that the log of a minute leads to snapshots."
  (format "%16384s" ""))

(defn- changes
  "Returns the watched keys that the write of `value` puts, each with its value."
  [value]
  (for [half ["a" "b"]] [(str "watch/" (mod value pairs) half) (str value)]))

(defn- reached
  "Returns the revision after which a watcher resumes."
  [{:keys [events progress compacted]}]
  (or (first (peek events)) progress (dec compacted)))

(defrecord Client [positions channel]
  client/Client
  (open! [this test node] (assoc this :channel (c/connect test node)))
  (setup! [_ _])
  (invoke! [_ _ {:keys [f value] :as op}]
    (c/with-errors [channel op (= :watch f)]
      (case f
        :write (assoc op :type :ok, :revision (c/put-all! channel (cons ["padding" padding] (changes value))))
        :watch (let [after     (@positions value 1)
                     responses (c/watch channel "watch/" "watch0" (inc after) watch-ms)]
                 (swap! positions update value (fnil max 1) (reduce max after (map reached responses)))
                 (assoc op :type :ok, :after after, :responses responses)))))
  (teardown! [_ _])
  (close! [_ _] (c/close! channel)))

(defn- wrong-responses
  "Returns the responses of an operation that differ from `log`, a sorted map of revisions to values."
  [log {:keys [index after responses]}]
  (for [[after response] (map vector (cons after (map reached responses)) responses)
        :let  [until    (reached response)
               expected (for [[revision value] (subseq log > after <= until)
                              change           (changes value)]
                          (into [revision] change))]
        :when (if (:compacted response)
                (<= until after)
                (or (< until after) (not= expected (:events response []))))]
    {:index index, :after after, :response response, :expected expected}))

(defn- compacted?
  "Returns whether an operation's watcher has met a compaction."
  [op]
  (some :compacted (:responses op)))

(defn- checker []
  (reify checker/Checker
    (check [_ _ history _]
      (let [{writes :write, watches :watch} (group-by :f (h/oks history))
            responses (mapcat :responses watches)
            events    (mapcat :events responses)
            possible  (->> history (filter #(and (= :write (:f %)) (#{:ok :info} (:type %)))) (map :value) set)
            known     (set (concat (map (juxt :revision :value) writes)
                                   (for [[revision _ value] events] [revision (parse-long value)])))
            log       (into (sorted-map) known)
            end       (reduce max 0 (keys log))
            finished  (set (for [op watches, response (:responses op), :when (<= end (reached response))]
                             (:value op)))
            complete? (and (seq events) (some :progress responses) (some compacted? watches))
            errors    {:wrong      (mapcat (partial wrong-responses log) watches)
                       :unwritten  (remove (comp possible second) known)
                       :ambiguous  (filter next (mapcat #(vals (group-by % known)) [first second]))
                       :unfinished (remove finished (range watchers))}]
        (assoc (update-vals errors #(vec (take 5 %)))
               :valid?    (cond (some seq (vals errors)) false
                                complete?                true
                                :else                    :unknown)
               :events    (count events)
               :progress  (count (filter :progress responses))
               :compacted (count (filter :compacted responses)))))))

(defn workload [_]
  {:client          (Client. (atom {}) nil)
   :permissions     [[:read-write "watch/"] [:write "padding"]]
   :server-flags    [:--history-bytes history-bytes]
   :checker         (checker)
   :awaited?        compacted?
   :generator       (fn [first-value]
                      (for [x (iterate inc first-value)]
                        (cond (zero? (mod x writes-per-late-watch)) {:f :watch, :value 0}
                              (zero? (mod x writes-per-watch))      {:f :watch, :value (rand-nth (range 1 watchers))}
                              :else                                 {:f :write, :value x})))
   :final-generator (->> (for [watcher (range watchers)] {:f :watch, :value watcher})
                         (repeat final-rounds)
                         (apply gen/phases))})
