(ns jepsen.mokv
  "Runs Jepsen tests of mökv from the command line."
  (:require [clojure.java.io :as io]
            [clojure.string :as str]
            [jepsen [checker :as checker]
                    [cli :as cli]
                    [generator :as gen]
                    [os :as os]
                    [store :as store]
                    [tests :as tests]]
            [jepsen.os.debian :as debian]
            [jepsen.mokv [append :as append]
                         [counter :as counter]
                         [db :as db]
                         [list :as list]
                         [lock :as lock]
                         [nemesis :as nemesis]
                         [phase :as phase]
                         [recovery :as recovery]
                         [register :as register]
                         [security :as security]
                         [set :as set]
                         [txn :as txn]
                         [watch :as watch]]))

(def workloads
  "Each has a client, the permissions that it needs, a checker, and a generator: a function that returns
  operations which write no key and no value below a number. With `:awaited?`, the faults go on until an
  operation satisfies it. Its servers also get `:server-flags`."
  {:register register/workload
   :delete   register/delete-workload
   :cas      register/cas-workload
   :stale    register/stale-workload
   :set      set/workload
   :list     list/workload
   :txn      txn/workload
   :append   append/workload
   :watch    watch/workload
   :lock     lock/workload
   :counter  counter/workload
   :receipts counter/receipts-workload})

(def faults (map :name nemesis/faults))

(def mixed-faults
  "Faults that are tested together. A disk that can be full is a small one in memory."
  (remove #{:disk-full} faults))

(def threads-per-node
  "A register has twice as many threads as there are nodes, and so there are two registers at a time."
  4)

(defn- crash
  "Returns a pattern of the log lines that tell of a panic, a signal other than SIGKILL, a failed disk (74) or
  a copied data directory (78). A server whose snapshot was damaged also exits with 74."
  [faults]
  (str "panicked at|exit code (13[^7]|78" (when-not (some #{:damage} faults) "|74") ")"))

(defn mokv-test
  "Returns the test that the options of the command line describe."
  [{:keys [workload nemesis nemesis-interval nodes time-limit rate shards secure] :as opts}]
  (let [{:keys [client permissions server-flags checker generator final-generator awaited?]}
        ((workloads workload) opts)
        faults     (filter (comp (set nemesis) :name) nemesis/faults)
        operations #(gen/stagger (/ rate) (generator %))
        db         (db/->DB)]
    (merge tests/noop-test
           opts
           {:server-flags server-flags}
           (when secure
             {:secrets (security/secrets), :permissions permissions, :nonserializable-keys [:secrets]})
           {:name      (str/join " " ["mokv" (name workload) (str/join "," (map name nemesis))
                                      (str "n" (count nodes)) (str "s" shards) (if secure "secure" "plain")])
            :faults    (set nemesis)
            :os        (if (:skip-os opts) os/noop debian/os)
            :db        db
            :client    client
            :nemesis   (nemesis/nemesis db)
            :checker   (checker/compose
                         (cond-> {:workload   checker
                                  :recovery   (recovery/checker)
                                  :faults     (nemesis/checker faults)
                                  :perf       (checker/perf {:nemeses (nemesis/perf faults)})
                                  :stats      (checker/stats)
                                  :exceptions (checker/unhandled-exceptions)
                                  :crash      (checker/log-file-pattern (crash nemesis) "mokv.log")}
                           secure (assoc :security (security/checker))))
            :generator (gen/phases
                         (gen/nemesis (security/generator opts))
                         (->> (operations 0)
                              (gen/nemesis (gen/phases (gen/sleep 5)
                                                       (nemesis/generator nodes nemesis-interval faults)))
                              (phase/until-complete (+ 5 time-limit) faults awaited?))
                         (gen/nemesis (nemesis/heal faults))
                         (->> (operations 1000000)
                              (gen/nemesis recovery/generator)
                              (gen/time-limit recovery/limit-s))
                         (gen/clients final-generator)
                         (gen/nemesis (security/generator opts)))})))

(def setups
  "Every combination of a size, executors and security. Plain and secure ones alternate, so that two rounds
  of `all-tests` run each case in both ways."
  [{:size 3, :shards 1, :secure false}
   {:size 5, :shards 4, :secure true}
   {:size 5, :shards 1, :secure false}
   {:size 3, :shards 4, :secure true}
   {:size 3, :shards 4, :secure false}
   {:size 5, :shards 1, :secure true}
   {:size 5, :shards 4, :secure false}
   {:size 3, :shards 1, :secure true}])

(defn all-tests
  "Returns every workload under all faults at once, and the register workload under each fault. The
  tests take `setups` in turn."
  [opts]
  (let [cases (concat (for [workload (keys workloads)]
                        ; The control needs a member that runs while it is cut off.
                        [workload (if (= :stale workload) [:partition] mixed-faults)])
                      (when-not (:only-mixed opts)
                        (for [fault faults] [:register [fault]])))]
    (for [round                (range (:test-count opts))
          [i [workload faults]] (map-indexed vector cases)
          :let [{:keys [size shards secure]} (setups (mod (+ i round) (count setups)))
                nodes                        (take size (:nodes opts))]]
      (mokv-test (assoc opts
                        :workload    workload
                        :nemesis     faults
                        :nodes       nodes
                        :concurrency (* threads-per-node (count nodes))
                        :shards      (:shards opts shards)
                        :secure      secure)))))

(def options
  [[nil "--binary FILE" "The server to test."
    :default "../target/release/mokv"]
   [nil "--nemesis-interval SECONDS" "The time between two faults, on average."
    :default  4
    :parse-fn parse-long
    :validate [pos? "must be positive"]]
   [nil "--ops-per-key NUMBER" "The number of operations on a register."
    :default  200
    :parse-fn parse-long
    :validate [pos? "must be positive"]]
   ["-r" "--rate HZ" "The number of operations a second."
    :default  200
    :parse-fn parse-long
    :validate [pos? "must be positive"]]
   [nil "--time-limit SECONDS" "The least time under faults. They go on until each has had its turn."
    :default  60
    :parse-fn parse-long
    :validate [pos? "must be positive"]]
   [nil "--skip-os" "Do not install Debian packages on the nodes."]])

(defn- parse-faults [text]
  (case text
    "none" []
    "all"  mixed-faults
    (mapv keyword (str/split text #","))))

(def options-of-one-test
  [["-w" "--workload NAME" (str "One of " (str/join ", " (map name (keys workloads))))
    :default  :register
    :parse-fn keyword
    :validate [workloads "no such workload"]]
   [nil "--nemesis FAULTS" (str "none, or some of " (str/join "," (map name faults)) "; all: without disk-full")
    :default  mixed-faults
    :default-desc "all"
    :parse-fn parse-faults
    :validate [(partial every? (set faults)) "no such fault"]]
   [nil "--concurrency NUMBER" "The number of threads: a number, or 4n for 4 a node."
    :default (str threads-per-node "n")]
   [nil "--shards NUMBER" "The executors of a server."
    :default  1
    :parse-fn parse-long]
   [nil "--secure" "Turn on TLS and access control."]])

(def options-of-all-tests
  [[nil "--only-mixed" "Run only the workloads under mixed faults."]
   [nil "--shards NUMBER" "The executors of a server in every test, instead of one and four in turn."
    :parse-fn parse-long
    :validate [pos? "must be positive"]]])

(def options-of-serve
  "Jepsen's own default is every address, and its server asks for no login."
  [["-b" "--host HOST" "The address to listen on."
    :default "127.0.0.1"]])

(def usage-of-all-tests
  (str "Runs each workload under mixed faults, and then register under each single fault.\n\n"
       "The tests take eight setups in turn: three or five members, one or four executors, plain or secure.\n"
       "With --test-count 2 each test runs once plain and once secure, and with 8 in every setup.\n"
       "A test's name ends with its setup, such as: n5 s4 secure\n"
       "The command test runs a single test, by default as n5 s1 plain; --nodes, --shards and --secure choose another setup."))

(defn- summarize
  "Prints the result of each test in the store, and where its plots are."
  [_]
  (doseq [test  (keep deref (store/all-tests))
          :let  [valid? (get-in test [:results :valid?])]]
    (println (format "%-8s %s  %s"
                     (case valid? true "valid" false "INVALID" "unknown")
                     (:name test)
                     (.toURI (io/file (store/path test "latency-raw.png")))))))

(defn -main [& args]
  (cli/run! (merge (cli/single-test-cmd {:test-fn mokv-test, :opt-spec (into options options-of-one-test)})
                   (assoc-in (cli/test-all-cmd {:tests-fn all-tests, :opt-spec (into options options-of-all-tests)})
                             ["test-all" :usage] usage-of-all-tests)
                   (update-in (cli/serve-cmd) ["serve" :opt-spec] cli/merge-opt-specs options-of-serve)
                   {"summary" {:opt-spec [], :usage "Prints the results in the store.", :run summarize}})
            args))
