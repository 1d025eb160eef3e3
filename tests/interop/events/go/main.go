// Programs runs one of the Go libraries that were written for etcd, as a service that ../programs.py checks.
//
//	programs NAME LISTEN_ADDRESS ENDPOINT...
//
// PUT /WORD publishes a word through the library, and GET / lists the words that the library knows.
package main

import (
	"encoding/json"
	"log"
	"net/http"
	"os"
	"time"
)

const (
	// A service registers this word once, at its start, and does not retry.
	firstWord = "first"
	// etcd's client gives up a lease after one TTL without an answer. This outlasts each event on a busy machine.
	leaseTTL = time.Minute
)

type program interface {
	publish(word string) error
	words() ([]string, error)
}

var programs = map[string]func(endpoints []string) (program, error){
	"dapr":          startDapr,
	"go-kit":        startGoKit,
	"go-zero":       startGoZero,
	"grpc-resolver": startResolver,
}

func main() {
	if len(os.Args) < 4 || programs[os.Args[1]] == nil {
		log.Fatal("usage: programs NAME LISTEN_ADDRESS ENDPOINT...")
	}
	running, err := programs[os.Args[1]](os.Args[3:])
	if err != nil {
		log.Fatal(err)
	}

	http.HandleFunc("PUT /{word}", func(response http.ResponseWriter, request *http.Request) {
		if err := running.publish(request.PathValue("word")); err != nil {
			http.Error(response, err.Error(), http.StatusServiceUnavailable)
		}
	})
	http.HandleFunc("GET /{$}", func(response http.ResponseWriter, _ *http.Request) {
		words, err := running.words()
		if err != nil {
			http.Error(response, err.Error(), http.StatusServiceUnavailable)
			return
		}
		json.NewEncoder(response).Encode(append([]string{}, words...))
	})
	log.Fatal(http.ListenAndServe(os.Args[2], nil))
}
