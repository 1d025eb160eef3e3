(ns jepsen.mokv.security
  "Turns on TLS and access control, and checks that both are on.

  Each test has its own CA, and each member its own certificate. Clients call as a user who has only the
  permissions of the workload. The nemesis calls as root, with the certificate of a member."
  (:require [clojure.java [io :as io]
                          [shell :as shell]]
            [clojure.string :as str]
            [jepsen [checker :as checker]
                    [control :as c]
                    [nemesis :as n]
                    [util :as util]]
            [jepsen.control [net :as net]
                            [util :as cu]]
            [jepsen.mokv.client :as client])
  (:import (io.grpc StatusRuntimeException)
           (java.nio.file Files)
           (java.nio.file.attribute FileAttribute)))

(def dir "/opt/mokv/secrets")

(def user "jepsen")

(def token-ttl
  "Tokens end soon, so that clients must log in again after a member has restarted."
  "5s")

(def forbidden-key
  "No workload has the permission to write this key."
  "forbidden")

(defn- openssl [& arguments]
  (let [{:keys [exit out err]} (apply shell/sh "openssl" arguments)]
    (when-not (zero? exit)
      (throw (ex-info (str "openssl failed: " err) {:arguments arguments})))
    out))

(defn- certificate
  "Returns a new certificate and its key, in PEM. `ca` signs it, unless that is nil."
  [ca common-name extensions]
  (let [directory (.toFile (Files/createTempDirectory "mokv" (make-array FileAttribute 0)))
        path      #(str (io/file directory %))]
    (try (doseq [[part pem] ca] (spit (path (name part)) pem))
         (apply openssl "req" "-x509" "-newkey" "ec" "-pkeyopt" "ec_paramgen_curve:prime256v1" "-nodes"
                "-days" "7" "-subj" (str "/CN=" common-name) "-out" (path "new.crt") "-keyout" (path "new.key")
                (concat (when ca ["-CA" (path "cert") "-CAkey" (path "key")])
                        (mapcat #(vector "-addext" %) extensions)))
         {:cert (slurp (path "new.crt")), :key (slurp (path "new.key"))}
         (finally (run! io/delete-file (reverse (file-seq directory)))))))

(defn secrets
  "Returns the secrets of a new test. All clients share `:token`, which is from the latest login at any member."
  []
  {:ca            (certificate nil "Jepsen CA" [])
   :gossip-key    (openssl "rand" "-base64" "32")
   :root-password (str (random-uuid))
   :user          user
   :password      (str (random-uuid))
   :token         (atom nil)})

(defn- file [name] (str dir "/" name))

(defn install!
  "Writes the files of a secure test to this node."
  [{{:keys [ca gossip-key root-password]} :secrets} node]
  (let [member (certificate ca node ["basicConstraints=critical,CA:FALSE"
                                     (str "subjectAltName=DNS:peer.mokv,DNS:" node ",IP:" (net/ip node))])]
    (c/su
      (c/exec :mkdir :-p :-m 700 dir)
      (doseq [[name text] {"ca.crt"        (:cert ca)
                           "tls.crt"       (:cert member)
                           "tls.key"       (:key member)
                           "gossip.key"    gossip-key
                           "root-password" root-password}]
        (cu/write-file! text (file name))))))

(defn server-flags [test]
  (when (:secure test)
    [:--tls-cert-file       (file "tls.crt")
     :--tls-key-file        (file "tls.key")
     :--tls-trusted-ca-file (file "ca.crt")
     :--tls-gossip-key-file (file "gossip.key")
     :--auth-token-ttl      token-ttl]))

(defn admin-flags
  "Returns the flags with which a command on a node may change the members and the leader."
  [test]
  (when (:secure test)
    [:--cacert (file "ca.crt"), :--cert (file "tls.crt"), :--key (file "tls.key")
     :--user "root", :--password-file (file "root-password")]))

(defn enable!
  "Adds root and the user of the clients, and turns access control on."
  [{:keys [secrets permissions] :as test} node]
  (client/with-channel [channel test node]
    (doseq [[method request] (concat (client/user-requests "root" (:root-password secrets) [])
                                     (client/user-requests user (:password secrets) permissions)
                                     [["AuthEnable" {}]])]
      ; A new cluster refuses users until it has learned that all members support them.
      (util/await-fn #(client/manage-users! (client/anonymous channel) method request)
                     {:retry-interval 200, :log-interval 5000, :timeout 30000
                      :log-message (str "Waiting for " method)}))))

(defn- outcome
  "Returns :served, or the code and the message of the error of a call."
  [call]
  (try (call)
       :served
       (catch StatusRuntimeException e (client/describe e))))

(defn- probe
  "Returns the outcomes of calls that a secure member must refuse, and of a public one that it must serve."
  [test node]
  (client/with-channel [channel test node]
    (client/with-channel [plaintext (dissoc test :secrets) node]
      {:with-tls           (outcome #(client/status channel))
       :without-tls        (outcome #(client/status plaintext))
       :without-token      (outcome #(client/fetch (client/anonymous channel) forbidden-key false))
       :without-permission (outcome #(client/put! channel forbidden-key ""))})))

(defn nemesis
  "Does :probe, which notes the outcomes of `probe` at every member."
  []
  (reify
    n/Reflection
    (fs [_] #{:probe})

    n/Nemesis
    (setup! [this _] this)
    (invoke! [_ test op]
      (assoc op :value (into {} (util/real-pmap (juxt identity (partial probe test)) (:nodes test)))))
    (teardown! [_ _])))

(defn generator
  "Returns the operation of the nemesis before the first fault and after the recovery."
  [test]
  (when (:secure test)
    {:type :info, :f :probe}))

(defn- says? [outcome text]
  (and (vector? outcome) (str/includes? (str (second outcome)) text)))

(defn- secure? [{:keys [with-tls without-tls without-token without-permission]}]
  (and (= :served with-tls)
       (not= :served without-tls)
       (says? without-token "user name is empty")
       (says? without-permission "permission denied")))

(defn checker
  "Returns a checker that needs both probes to find every member secure. No fault explains a refusal of the
  user's password or of a permission."
  []
  (reify checker/Checker
    (check [_ _ history _]
      (let [probes   (keep #(when (= :probe (:f %)) (:value %)) history)
            insecure (remove (comp secure? val) (mapcat seq probes))
            refused  (filter #(some (partial says? (:error %)) ["permission denied" "password"]) history)]
        {:valid?   (and (= 2 (count probes)) (empty? insecure) (empty? refused))
         :probes   (count probes)
         :insecure (take 5 insecure)
         :refused  (take 5 refused)}))))
