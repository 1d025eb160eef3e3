(ns jepsen.mokv.db
  "Installs mökv on a node, and starts, stops and pauses it there."
  (:require [clojure.string :as str]
            [jepsen [control :as c]
                    [db :as db]
                    [util :as util]]
            [jepsen.control [net :as net]
                            [util :as cu]]
            [jepsen.mokv [client :as client]
                         [security :as security]])
  (:import (io.grpc StatusRuntimeException)))

(def dir "/opt/mokv")
(def binary (str dir "/mokv"))
(def data-dir (str dir "/data"))
(def log-file (str dir "/mokv.log"))

(def peer-port 8401)

(def disk-size
  "The size of the data directory where a test fills it up: the log, its spare files and two snapshots."
  "384m")

(defn- peer-address [node]
  (str (net/ip node) ":" peer-port))

(defn start!
  "Starts the server on this node, unless it runs. Its log ends with its exit code."
  [test node]
  (c/su
    (cu/start-daemon!
      {:logfile log-file, :exec binary, :chdir dir}
      "/bin/bash" :-c "\"$0\" \"$@\"; echo \"exit code $?\"" binary
      :--data-dir         data-dir
      :--node-name        node
      :--bind-addr        (peer-address node)
      :--start-join-addrs (str/join "," (map peer-address (:nodes test)))
      :--bootstrap-expect (count (:nodes test))
      :--shards           (:shards test)
      (:server-flags test)
      (security/server-flags test))))

(defn running? []
  (try (c/exec :pgrep :-x "mokv") true
       (catch RuntimeException _ false)))

(defn damage-reports
  "Returns how often the servers of this node have logged that they cannot use their data."
  []
  (parse-long (c/su (c/exec :bash :-c (str "grep -c 'the data is damaged' " log-file " || true")))))

(defn stop!
  "Asks the server on this node to stop, and waits until it has."
  []
  (c/su (cu/signal! "mokv" :TERM)
        ; A paused server stops once it resumes.
        (cu/signal! "mokv" :CONT))
  (util/await-fn #(when (running?) (throw (RuntimeException. "still running")))
                 {:retry-interval 100, :log-interval 5000, :timeout 30000
                  :log-message "Waiting for mokv to stop"}))

(defn wipe!
  "Removes everything that this node has stored."
  []
  (c/su (c/exec :find data-dir :-mindepth 1 :-delete)))

(defn statuses
  "Returns a map of nodes to the status of their servers, which is nil where there is no answer."
  [test]
  (into {} (util/real-pmap
             (fn [node]
               [node (try (client/with-channel [channel test node] (client/status channel))
                          (catch StatusRuntimeException _ nil))])
             (:nodes test))))

(defn all-voters-up?
  "Returns whether every node runs a voter, according to all of them."
  [test]
  (let [nodes (sort (:nodes test))]
    (every? #(and (= nodes (:voters %)) (#{:leader :follower} (:role %)))
            (vals (statuses test)))))

(defrecord DB []
  db/DB
  (setup! [_ test node]
    (c/su
      (c/exec :mkdir :-p data-dir)
      (c/upload (:binary test) binary)
      (c/exec :chmod :+x binary)
      (when (some #{:disk-full} (:faults test))
        (c/exec :mount :-t :tmpfs :-o (str "size=" disk-size) :tmpfs data-dir)))
    (when (:secure test)
      (security/install! test node))
    (start! test node)
    (util/await-fn #(client/with-channel [channel test node]
                      (client/fetch (client/anonymous channel) "ready" false))
                   {:retry-interval 200, :log-interval 5000, :timeout 60000
                    :log-message "Waiting for mokv to serve"}))

  (teardown! [_ test node]
    (c/su
      (cu/stop-daemon! "mokv" nil)
      (util/meh (c/exec :umount data-dir))
      (c/exec :rm :-rf data-dir log-file security/dir)))

  db/Primary
  (setup-primary! [_ test node]
    (when (:secure test)
      (security/enable! test node)))
  (primaries [_ test]
    (->> (statuses test)
         (filter #(= :leader (:role (val %))))
         (sort-by #(:term (val %)))
         (take-last 1)
         keys))

  db/Process
  (start! [_ test node] (start! test node))
  (kill!  [_ test node] (c/su (cu/stop-daemon! "mokv" nil)))

  db/Pause
  (pause!  [_ test node] (c/su (cu/signal! "mokv" :STOP)))
  (resume! [_ test node] (c/su (cu/signal! "mokv" :CONT)))

  db/LogFiles
  (log-files [_ test node] {log-file "mokv.log"}))
