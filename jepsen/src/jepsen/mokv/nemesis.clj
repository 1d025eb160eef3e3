(ns jepsen.mokv.nemesis
  "Breaks the cluster, a few faults at a time, and heals it again."
  (:require [clojure.string :as str]
            [jepsen [checker :as checker]
                    [control :as c]
                    [generator :as gen]
                    [nemesis :as n]
                    [util :as util]]
            [jepsen.control.util :as cu]
            [jepsen.mokv [client :as client]
                         [db :as db]
                         [security :as security]]
            [jepsen.nemesis.combined :as nc]))

(def faults
  "The faults, each with the operation that begins it, the nodes that it may hit, and the operation that
  heals it on all nodes. Those that remove a voter stand first: see `removes-a-voter`."
  [{:name :disk-loss, :begin :lose-disk, :color "#C08040"}
   {:name :damage, :begin :damage, :color "#804040"}
   {:name :member, :begin :leave, :heal :join, :color "#E9A0E6"}
   {:name :restart, :begin :restart, :color "#A0E9C0"}
   {:name :transfer, :begin :transfer, :color "#C0A0E9"}
   {:name :kill, :begin :kill, :heal :start, :color "#E9A4A0", :targets [:one :minority :primaries :all]}
   {:name :pause, :begin :pause, :heal :resume, :color "#A0B1E9", :targets [:one :minority :primaries]}
   {:name :partition, :begin :start-partition, :heal :stop-partition, :color "#E9DCA0"}
   {:name :disk-full, :begin :fill-disk, :heal :free-disk, :color "#40C0C0"}])

(def removes-a-voter
  "These operations wait until every node runs a voter. No store survives the loss of a majority."
  #{:lose-disk :damage :leave})

(def removal-timeout-ms
  "The longest time that a removal waits. It is skipped after that."
  15000)

(def faults-at-once
  "The number of faults that overlap."
  3)

(def damage-bytes 64)

(def undamaged-bytes
  "Damage begins after the header of a file and the first entries."
  4096)

(def damaged-range
  "Damage begins within so many bytes: the rest of a log segment may be unused."
  16000)

(defn- restart! [test node]
  (db/stop!)
  (db/start! test node))

(defn- administer!
  "Runs a command of mökv on this node, as an administrator of the members on `nodes`."
  [test nodes & command]
  (c/su (c/exec db/binary command (security/admin-flags test)
                :--endpoints (str/join "," (map #(str % ":" client/port) nodes)))))

(defn- transfer! [test _]
  (administer! test (:nodes test) :transfer-leadership))

(defn- leave! [test node]
  (administer! test [node] :leave :--yes :--force))

(defn- lose-disk!
  "Replaces the disk of a node by an empty one."
  [test node]
  (c/su (cu/stop-daemon! "mokv" nil))
  (db/wipe!)
  (db/start! test node))

(defn- damage!
  "Overwrites a part of the log or of a snapshot. A server that refuses to start with that loses its disk,
  as the runbook tells operators.

  A server reads neither a superseded snapshot nor the unused end of its log. So the fault has no effect
  unless the server reports the damage."
  [test node]
  (c/su
    (cu/stop-daemon! "mokv" nil)
    (let [reports (db/damage-reports)
          file    (->> (cu/ls-full db/data-dir)
                       (filter #(re-find #"/(wal|snapshot)-[^.]*$" %))
                       rand-nth)]
      (c/exec :dd "if=/dev/urandom" (str "of=" file) "bs=1" (str "count=" damage-bytes)
              (str "seek=" (+ undamaged-bytes (rand-int damaged-range))) "conv=notrunc")
      (db/start! test node)
      (Thread/sleep 3000)
      (let [running?  (db/running?)
            reported? (< reports (db/damage-reports))]
        (when-not running?
          (lose-disk! test node))
        (cond-> {:file file, :running? running?}
          (not reported?) (assoc :error "the server has reported no damage"))))))

(defn- fill-disk! [_ _]
  (c/su (c/exec :bash :-c (str "cat /dev/zero > " db/data-dir "/ballast || true"))))

(defn- free-disk! [_ _]
  (c/su (c/exec :rm :-f (str db/data-dir "/ballast"))))

(def operations
  {:lose-disk lose-disk!
   :damage    damage!
   :leave     leave!
   :join      db/start!
   :restart   restart!
   :transfer  transfer!
   :fill-disk fill-disk!
   :free-disk free-disk!})

(defn- all-voters-up-soon? [test]
  (util/timeout removal-timeout-ms false
                (while (not (db/all-voters-up? test))
                  (Thread/sleep 200))
                true))

(defn- member-nemesis
  "Does `operations`. :observe changes nothing: it notes the status of every member."
  []
  (reify
    n/Reflection
    (fs [_] (conj (set (keys operations)) :observe))

    n/Nemesis
    (setup! [this _] this)
    (invoke! [_ test {:keys [f value] :as op}]
      (assoc op :value
             (cond
               (= :observe f)                                         (db/statuses test)
               (and (removes-a-voter f) (not (all-voters-up-soon? test))) :skipped
               :else
               (c/on-nodes test (nc/db-nodes test (:db test) value)
                           (fn [test node]
                             (try ((operations f) test node)
                                  (catch RuntimeException e {:error (ex-message e)})))))))
    (teardown! [_ _])))

(defn nemesis [db]
  (n/compose [(nc/db-nemesis db) (nc/partition-nemesis db) (member-nemesis) (security/nemesis)]))

(defn- partitions
  "Returns the partitions to choose from. In the last ones, a node sends and does not receive."
  [nodes]
  (concat [:one :majority :primaries]
          ; Between three nodes, a ring of majorities has no link at all.
          (when (< 3 (count nodes)) [:majorities-ring])
          (for [node nodes]
            {node (set (remove #{node} nodes))})))

(defn- begin [nodes {:keys [name begin targets]}]
  {:type :info, :f begin, :value (rand-nth (cond (= :partition name) (partitions nodes)
                                                 targets             targets
                                                 :else               [:one]))})

(defn heal
  "Returns the operations that heal some faults."
  [faults]
  (for [{:keys [heal]} faults :when heal]
    {:type :info, :f heal, :value :all}))

(defn- episode
  "Begins some faults, one after the other, and heals all of them. The pause after that has `:healed?`."
  [nodes interval faults]
  (concat (mapcat (fn [fault] [(begin nodes fault) (gen/sleep (rand (* 2 interval)))]) faults)
          (heal faults)
          [(assoc (gen/sleep interval) :healed? true)]))

(defn generator
  "Returns operations that begin and heal the chosen faults for ever, each as often as the others."
  [nodes interval chosen]
  (when (seq chosen)
    (->> (repeatedly #(partition-all faults-at-once (shuffle chosen)))
         (mapcat identity)
         (mapcat #(episode nodes interval (filter (set %) faults))))))

(defn perf
  "Returns how plots show some faults."
  [faults]
  (set (for [{:keys [name begin heal color]} faults]
         (merge {:name (clojure.core/name name), :color color}
                (if heal
                  {:start #{begin}, :stop #{heal}}
                  {:start #{}, :stop #{}, :fs #{begin}})))))

(defn- took-effect?
  "Returns whether a completed operation of the nemesis changed anything."
  [{:keys [f value exception]}]
  (cond exception              false
        ; Without a leader, the partition of the leader cuts no link.
        (= :start-partition f) (some seq (vals (second value)))
        :else                  (and (map? value) (some #(not (:error %)) (vals value)))))

(defn without-effect
  "Returns those of `faults` that never took effect in a history."
  [faults history]
  (let [effective (->> history
                       (filter #(= :nemesis (:process %)))
                       ; Each invocation is followed by its completion. Both have the same type.
                       (partition 2)
                       (map second)
                       (filter took-effect?)
                       (map :f)
                       set)]
    (filterv #(not (effective (:begin %))) faults)))

(defn checker
  "Returns a checker that knows no answer unless each of the faults took effect."
  [faults]
  (reify checker/Checker
    (check [_ _ history _]
      (let [missing (without-effect faults history)]
        {:valid?         (if (seq missing) :unknown true)
         :without-effect (map :name missing)}))))
