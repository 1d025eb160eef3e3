(ns jepsen.mokv.client
  "Calls one member over gRPC.

  proto/kv.proto, proto/etcd/*.proto and proto/mokv/v1/*.proto describe the calls. Their messages
  are small, so this file reads and writes the fields by number, and nothing has to be generated."
  (:require [clojure.string :as str]
            [clojure.tools.logging :refer [info]])
  (:import (com.google.protobuf Any CodedInputStream CodedOutputStream WireFormat)
           (com.google.rpc ErrorInfo)
           (io.grpc CallOptions Channel ClientCall$Listener ClientInterceptors Grpc InsecureChannelCredentials
                    ManagedChannel Metadata Metadata$Key MethodDescriptor MethodDescriptor$Marshaller
                    MethodDescriptor$MethodType Status Status$Code StatusRuntimeException
                    TlsChannelCredentials)
           (io.grpc.protobuf StatusProto)
           (io.grpc.stub ClientCalls MetadataUtils StreamObserver)
           (java.io ByteArrayInputStream ByteArrayOutputStream InputStream)
           (java.net ConnectException NoRouteToHostException)
           (java.util.concurrent TimeUnit)))

(def port 8400)

(def timeout-ms
  "The deadline of each call."
  5000)

(def unreachable-pause-ms
  "The pause after a call that reached no member."
  1000)

(def progress-interval-ms
  "The interval at which a watch asks for progress."
  200)

(def compare-creation
  "Has a compare of etcd's Txn look at the revision that created a key."
  1)

(def compare-revision
  "Has a compare of etcd's Txn look at the revision of a key."
  2)

(def compare-value
  "Has a compare of etcd's Txn look at the value of a key."
  3)

(defn- encode
  "Returns the bytes of a message."
  ^bytes [fields]
  (let [bytes (ByteArrayOutputStream.)
        out   (CodedOutputStream/newInstance bytes)]
    (doseq [[number values] fields
            value           (if (sequential? values) values [values])]
      (cond (string? value)  (.writeString out (int number) value)
            (boolean? value) (.writeBool out (int number) value)
            (int? value)     (.writeInt64 out (int number) value)
            :else            (.writeByteArray out (int number) (encode value))))
    (.flush out)
    (.toByteArray bytes)))

(def marshaller
  "Writes requests, which map field numbers to strings, booleans, integers, messages, and sequences of these.
  Reads responses, which map field numbers to vectors of byte arrays and integers."
  (reify MethodDescriptor$Marshaller
    (stream [_ fields] (ByteArrayInputStream. (encode fields)))
    (parse [_ stream]
      (let [in (CodedInputStream/newInstance ^InputStream stream)]
        (loop [fields {}]
          (let [tag (.readTag in)]
            (if (zero? tag)
              fields
              (let [value (if (= WireFormat/WIRETYPE_VARINT (WireFormat/getTagWireType tag))
                            (.readUInt64 in)
                            (.readByteArray in))]
                (recur (update fields (WireFormat/getTagFieldNumber tag)
                               (fnil conj []) value))))))))))

(defn- method ^MethodDescriptor [type name]
  (-> (MethodDescriptor/newBuilder marshaller marshaller)
      (.setType type)
      (.setFullMethodName name)
      .build))

(defn- deadline ^CallOptions []
  (.withDeadlineAfter CallOptions/DEFAULT timeout-ms TimeUnit/MILLISECONDS))

(defn- unary [^Channel grpc name request]
  (ClientCalls/blockingUnaryCall grpc (method MethodDescriptor$MethodType/UNARY name) (deadline) request))

(defn- text
  "Returns the text of a field, which is empty where the field is missing."
  [fields number]
  (String. ^bytes (first (fields number [(byte-array 0)])) "UTF-8"))

(defn- number [fields number]
  (first (fields number [0])))

(defn- messages
  "Returns the messages in a field."
  [fields number]
  (map #(.parse ^MethodDescriptor$Marshaller marshaller (ByteArrayInputStream. %)) (fields number)))

(defn connect
  "Returns a channel to a node. In a test with `:secrets`, it uses TLS and calls as their user."
  [{:keys [secrets]} ^String node]
  (let [credentials (if-let [^String ca (:cert (:ca secrets))]
                      (-> (TlsChannelCredentials/newBuilder)
                          (.trustManager (ByteArrayInputStream. (.getBytes ca)))
                          .build)
                      (InsecureChannelCredentials/create))]
    {:grpc (.build (Grpc/newChannelBuilderForAddress node (int port) credentials)), :login secrets}))

(defn anonymous
  "Returns the same channel without a user."
  [channel]
  (dissoc channel :login))

(defn close! [channel]
  (.shutdownNow ^ManagedChannel (:grpc channel)))

(defmacro with-channel
  "Evaluates the body with `channel` bound to a channel to `node`, and closes it."
  [[channel test node] & body]
  `(let [~channel (connect ~test ~node)]
     (try ~@body (finally (close! ~channel)))))

(def login-failed
  "Ends the message of a failed login. The call that needed the login had no effect."
  "(at the login)")

(defn- log-in!
  "Replaces the shared token by a new one, and returns that."
  [{:keys [^ManagedChannel grpc], {:keys [user password token]} :login}]
  (info "Logging in at" (.authority grpc))
  (try (reset! token (text (unary grpc "etcdserverpb.Auth/Authenticate" {1 user, 2 password}) 2))
       (catch StatusRuntimeException e
         (let [status (.getStatus e)]
           (throw (.asRuntimeException
                    (.withDescription status (str (.getDescription status) " " login-failed))))))))

(defn- with-token [^Channel grpc token]
  (let [headers (doto (Metadata.)
                  (.put (Metadata$Key/of "token" Metadata/ASCII_STRING_MARSHALLER) token))]
    (ClientInterceptors/intercept grpc ^java.util.List (list (MetadataUtils/newAttachHeadersInterceptor headers)))))

(defn- as-user
  "Calls `f` with a gRPC channel that sends the user's token. A call whose token was refused had no effect,
  so it is repeated once, after a login."
  [{:keys [grpc login] :as channel} f]
  (if-not login
    (f grpc)
    (let [token (or @(:token login) (log-in! channel))]
      (try (f (with-token grpc token))
           (catch StatusRuntimeException e
             (if (= Status$Code/UNAUTHENTICATED (.. e getStatus getCode))
               (f (with-token grpc (log-in! channel)))
               (throw e)))))))

(defn- call [channel name request]
  (as-user channel #(unary % name request)))

(defn- prefix-end
  "Returns the first key after all that begin with `prefix`."
  [prefix]
  (str (subs prefix 0 (dec (count prefix))) (char (inc (int (last prefix))))))

(defn- permission
  "Returns the message of a permission for all keys that begin with `prefix`."
  [[type prefix]]
  (merge {1 ({:read 0, :write 1, :read-write 2} type)}
         (if (empty? prefix)
           {2 "\0", 3 "\0"}
           {2 prefix, 3 (prefix-end prefix)})))

(defn user-requests
  "Returns the methods and requests that add a user, and a role of that name with `permissions`. Each is
  :read, :write or :read-write, and a prefix."
  [name password permissions]
  (concat [["UserAdd" {1 name, 2 password}]
           ["RoleAdd" {1 name}]
           ["UserGrantRole" {1 name, 2 name}]]
          (for [p permissions] ["RoleGrantPermission" {1 name, 2 (permission p)}])))

(defn manage-users! [channel method request]
  (call channel (str "etcdserverpb.Auth/" method) request))

(defn- item [fields]
  {:value (text fields 2), :revision (number fields 3)})

(defn fetch
  "Returns the value of a key and the revision of its write, or nil."
  [channel key stale?]
  (try (item (call channel "api.KV/Get" {1 key, 2 stale?}))
       (catch StatusRuntimeException e
         (when-not (= Status$Code/NOT_FOUND (.. e getStatus getCode))
           (throw e)))))

(defn put!
  "Writes a key and returns the revision of the write."
  [channel key value]
  (number (call channel "api.KV/Set" {1 key, 2 value}) 2))

(defn delete!
  "Removes a key and returns the revision of the write."
  [channel key]
  (number (call channel "api.KV/Delete" {1 key}) 2))

(defn- whole-stream
  "Returns all responses of a streaming call. gRPC's own iterator changes threads for each one, and is too slow
  for a long list."
  [^Channel grpc name request]
  (let [call      (.newCall grpc (method MethodDescriptor$MethodType/SERVER_STREAMING name) (deadline))
        responses (volatile! [])
        closed    (promise)
        listener  (proxy [ClientCall$Listener] []
                    (onMessage [response] (vswap! responses conj response))
                    (onClose [status trailers] (deliver closed [status trailers])))]
    (doto call (.start listener (Metadata.)) (.request Integer/MAX_VALUE) (.sendMessage request) .halfClose)
    (let [[^Status status ^Metadata trailers] @closed]
      (if (.isOk status) @responses (throw (.asRuntimeException status trailers))))))

(defn fetch-all
  "Returns a map of all keys that begin with `prefix` to their values and revisions."
  [channel prefix]
  (->> (as-user channel #(whole-stream % "api.KV/List" {}))
       (map (juxt #(text % 1) item))
       (filter #(str/starts-with? (first %) prefix))
       (into {})))

(defn fetch-range
  "Returns a map of all keys that begin with `prefix` to their values. Unlike `fetch-all`, it reads no other keys."
  [channel prefix]
  (into {} (for [pair (messages (call channel "etcdserverpb.KV/Range" {1 prefix, 2 (prefix-end prefix)}) 2)]
             [(text pair 1) (text pair 5)])))

(defn- txn [channel request]
  (call channel "etcdserverpb.KV/Txn" request))

(defn fetch-some
  "Returns a map of `keys` to their values and revisions at one moment. A missing key has an empty value and
  revision 0."
  [channel keys]
  (zipmap keys
          (for [response (messages (txn channel {2 (for [key keys] {1 {1 key}})}) 3)
                range    (messages response 1)]
            (let [found (or (first (messages range 2)) {})]
              {:value (text found 5), :revision (number found 3)}))))

(defn- revision
  "Returns the revision in the header of a response of etcd's API."
  [response]
  (number (first (messages response 1)) 3))

(defn- puts [values]
  (for [[key value] values] {2 {1 key, 2 value}}))

(defn put-all!
  "Writes pairs of a key and a value in one revision, and returns it."
  [channel values]
  (revision (txn channel {2 (puts values)})))

(defn- put-if!
  "Writes `values`, a map of keys, if all compares hold. Returns whether they did."
  [channel compares values]
  (= 1 (number (txn channel {1 compares, 2 (puts values)}) 2)))

(defn put-if-equal!
  "Writes a key if its value is `old`. Returns whether it was."
  [channel key old new]
  (put-if! channel [{2 compare-value, 3 key, 7 old}] {key new}))

(defn put-if-unchanged!
  "Writes `values`, a map of keys, if the keys in `revisions` still have these revisions. Returns whether
  they had."
  [channel revisions values]
  (put-if! channel (for [[key revision] revisions] {2 compare-revision, 3 key, 6 revision}) values))

(defn put-if-created!
  "Writes `values`, a map of keys, if `key` has existed since `revision`. Returns whether it has."
  [channel key revision values]
  (put-if! channel [{2 compare-creation, 3 key, 5 revision}] values))

(defn add!
  "Adds `amount` to the number in a key, writes the map `values` in the same transaction, and returns the sum.

  With a `receipt`, which has a `:key` and a `:ttl-s`, the transaction also creates that key. If the key exists
  already, it changes nothing, and the result is nil."
  [channel key amount values receipt]
  (let [add      {100 {1 key, 2 (CodedOutputStream/encodeZigZag64 amount)}}
        request  (cond-> {2 (into [add] (puts values))}
                   receipt (-> (assoc 1 {2 compare-creation, 3 (:key receipt), 5 0})
                               (update 2 conj {2 {1 (:key receipt), 100 (:ttl-s receipt)}})))
        response (call channel "mokv.v1.KV/Txn" request)]
    (when-let [added (first (messages response 3))]
      (CodedInputStream/decodeZigZag64 (number (first (messages added 100)) 2)))))

(defn grant!
  "Returns the id of a new lease."
  [channel ttl-s]
  (number (call channel "etcdserverpb.Lease/LeaseGrant" {1 ttl-s}) 2))

(defn revoke! [channel lease]
  (call channel "etcdserverpb.Lease/LeaseRevoke" {1 lease}))

(defn lock!
  "Waits for a lock. Returns its key and the revision that created it, or nil if the lease has expired."
  [channel name lease]
  (try (let [key (text (call channel "v3lockpb.Lock/Lock" {1 name, 2 lease}) 2)]
         (when-let [found (first (messages (call channel "etcdserverpb.KV/Range" {1 key}) 2))]
           {:key key, :token (number found 2)}))
       (catch StatusRuntimeException e
         (when-not (re-find #"session is expired|lease not found" (.getMessage e))
           (throw e)))))

(defn- watch-response [response]
  (cond (response 4)  {:compacted (number response 5)}
        (response 11) {:events (vec (for [event (messages response 11)
                                          pair  (messages event 2)]
                                      [(number pair 3) (text pair 1) (text pair 5)]))}
        :else         {:progress (revision response)}))

(defn- watch-refusal
  "Returns the error in the first response to a watch, or nil. etcd's API reports it without a status code."
  [response]
  (when (response 4)
    (let [reason (text response 6)]
      (-> (if (str/includes? reason "invalid auth token") Status/UNAUTHENTICATED Status/UNKNOWN)
          (.withDescription reason)
          .asRuntimeException))))

(defn- watch-once [^Channel grpc key end start duration-ms]
  (let [responses (atom [])
        refusal   (promise)
        stream    (.newCall grpc
                            (method MethodDescriptor$MethodType/BIDI_STREAMING "etcdserverpb.Watch/Watch")
                            (deadline))
        requests  (ClientCalls/asyncBidiStreamingCall
                    stream
                    (reify StreamObserver
                      (onNext [_ response]
                        (swap! responses conj response)
                        (deliver refusal (watch-refusal response)))
                      (onError [_ error] (deliver refusal error))
                      (onCompleted [_] (deliver refusal (IllegalStateException. "no watch was created")))))]
    (try (.onNext requests {1 {1 key, 2 end, 3 start}})
         (some-> @refusal throw)
         (dotimes [_ (quot duration-ms progress-interval-ms)]
           (.onNext requests {3 {}})
           (Thread/sleep (long progress-interval-ms)))
         (mapv watch-response (rest @responses))
         (finally (.cancel stream "the operation is over" nil)))))

(defn watch
  "Watches a range of keys from revision `start` on, until `duration-ms` after the watch was created or until
  its stream fails. Returns the responses: `:events` of a revision, a key and a value, `:progress`, or
  `:compacted`."
  [channel key end start duration-ms]
  (as-user channel #(watch-once % key end start duration-ms)))

(defn status
  "Returns the role and the term of a member, and the names of the voters that it knows."
  [channel]
  (let [channel (anonymous channel)
        status  (call channel "mokv.v1.Admin/Status" {})
        servers (messages (call channel "api.KV/GetServers" {}) 1)]
    {:role   (keyword (text status 5))
     :term   (number status 7)
     :voters (->> servers (filter #(= 1 (number % 5))) (map #(text % 1)) sort vec)}))

(defn- unreachable? [^StatusRuntimeException error]
  (some #(instance? % (.getCause error)) [ConnectException NoRouteToHostException]))

(defn- not-done?
  "Returns whether a failed call certainly had no effect: it was not sent, or a member said so."
  [^StatusRuntimeException error]
  (or (unreachable? error)
      (str/ends-with? (.getMessage error) login-failed)
      (contains? #{Status$Code/INVALID_ARGUMENT Status$Code/RESOURCE_EXHAUSTED
                   Status$Code/FAILED_PRECONDITION Status$Code/UNIMPLEMENTED}
                 (.. error getStatus getCode))
      (some (fn [^Any detail]
              (and (.is detail ErrorInfo)
                   (= "not_done" (.getMetadataOrDefault ^ErrorInfo (.unpack detail ErrorInfo) "outcome" ""))))
            (some-> (StatusProto/fromThrowable error) .getDetailsList))))

(defn describe
  "Returns the code and the message of an error."
  [^StatusRuntimeException error]
  [(-> error .getStatus .getCode str keyword) (.. error getStatus getDescription)])

(defn failed
  "Completes an operation whose call failed. A read has no effect, so it always fails."
  [channel op read? ^StatusRuntimeException error]
  ; Without this, a channel waits longer and longer before it connects again.
  (.resetConnectBackoff ^ManagedChannel (:grpc channel))
  ; Calls to a dead member fail at once. They would use up the operations of a test.
  (when (unreachable? error)
    (Thread/sleep unreachable-pause-ms))
  (assoc op
         :type  (if (or read? (not-done? error)) :fail :info)
         :error (describe error)))

(defmacro with-errors
  "Evaluates the body, which completes `op`. Completes it as failed or indeterminate when a call fails."
  [[channel op read?] & body]
  `(try ~@body
        (catch StatusRuntimeException error#
          (failed ~channel ~op ~read? error#))))
