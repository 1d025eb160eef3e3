(ns jepsen.mokv.counter-test
  (:require [clojure.test :refer [are deftest is]]
            [jepsen [checker :as checker]
                    [history :as h]]
            [jepsen.mokv.counter :as counter]))

(defn- add
  "Returns the invocation and the completion of an add. `outcome` is its sum, :receipt, :info or :fail."
  [number outcome]
  (let [op {:f :add, :value number}]
    [(assoc op :type :invoke)
     (case outcome
       (:info :fail) (assoc op :type outcome)
       :receipt      (assoc op :type :ok)
       (assoc op :type :ok, :sum outcome))]))

(defn- read-of [counters]
  [{:type :invoke, :f :read} {:type :ok, :f :read, :value counters}])

(defn- check
  "Checks a history of steps. The operations of a step are concurrent, and each has its own process."
  [exact? steps]
  (let [process (atom 0)
        events  (fn [step]
                  (let [ops (mapv (fn [op] (let [id (swap! process inc)] (mapv #(assoc % :process id) op))) step)]
                    (concat (map first ops) (map second ops))))]
    (checker/check (counter/checker exact?) {} (h/history (mapcat events steps)) {})))

(defn- verdict
  "Returns the kinds of error in a history, or the result if there is none."
  [exact? & steps]
  (let [result (check exact? steps)]
    (if (false? (:valid? result))
      (filterv (comp seq result) [:out-of-bounds :same-sum :applied-twice])
      (:valid? result))))

(deftest concurrent-operations-have-any-order
  (is (true? (verdict true [(add 1 2) (add 2 1) (read-of {}) (read-of {0 2})] [(add 500 1)] [(read-of {0 2, 1 1})]))))

(deftest an-unknown-outcome-widens-the-bounds-and-a-failure-does-not
  (are [outcome value expected] (= expected (verdict false [(add 1 1)] [(add 2 outcome)] [(read-of {0 value})]))
    :info 0 [:out-of-bounds]
    :info 1 true
    :info 2 true
    :info 3 [:out-of-bounds]
    :fail 1 true
    :fail 2 [:out-of-bounds]))

(deftest a-value-never-falls-and-never-comes-early
  (are [steps] (= [:out-of-bounds] (apply verdict false steps))
    [[(add 1 1)] [(read-of {})]]
    [[(add 1 :info)] [(read-of {0 1})] [(read-of {})]]
    [[(add 1 :info)] [(read-of {0 1})] [(add 2 1)]]
    [[(add 1 :info)] [(add 2 2)] [(add 3 1)]]
    [[(read-of {0 1})] [(add 1 1)]]))

(deftest two-adds-never-have-the-same-sum
  (is (= [:same-sum] (verdict false [(add 1 1) (add 2 1)] [(read-of {0 2})]))))

(deftest an-add-with-a-receipt-counts-exactly-once
  (are [repeated counters expected] (= expected (verdict true [(add 1 :info)] [(add 1 repeated)] [(read-of counters)]))
    1        {0 1} true
    :receipt {0 1} true
    :receipt {}    [:out-of-bounds]
    :receipt {0 2} [:out-of-bounds]
    2        {0 2} [:out-of-bounds]
    :fail    {0 1} :unknown)
  (is (= [:applied-twice] (verdict true [(add 2 :info)] [(add 1 1)] [(add 1 2)]))))

(deftest a-history-needs-a-final-read
  (is (= :unknown (verdict false [(add 1 1)]))))
