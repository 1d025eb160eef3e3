(defproject jepsen.mokv "0.1.0"
  :description "Jepsen tests of mökv"
  :dependencies [[org.clojure/clojure "1.12.8"]
                 [jepsen "0.3.17"]
                 [io.grpc/grpc-netty-shaded "1.86.0"]
                 [io.grpc/grpc-protobuf "1.86.0"]
                 [io.grpc/grpc-stub "1.86.0"]]
  :jvm-opts ["-Djava.awt.headless=true" "--enable-native-access=ALL-UNNAMED"]
  :main jepsen.mokv)
