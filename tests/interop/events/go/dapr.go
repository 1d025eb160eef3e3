package main

import (
	"context"
	"encoding/json"
	"strings"

	"github.com/dapr/components-contrib/state"
	"github.com/dapr/components-contrib/state/etcd"
	"github.com/dapr/kit/logger"
)

const daprKey = "words"

// dapr keeps the list of words in one key of a state store, and changes it only under its ETag.
type dapr struct {
	store state.Store
}

func daprProperties(endpoints []string) map[string]string {
	return map[string]string{"endpoints": strings.Join(endpoints, ","), "keyPrefixPath": "dapr"}
}

func startDapr(endpoints []string) (program, error) {
	store := etcd.NewEtcdStateStoreV2(logger.NewLogger("dapr"))
	var metadata state.Metadata
	metadata.Properties = daprProperties(endpoints)
	return dapr{store}, store.Init(context.Background(), metadata)
}

func (p dapr) read() (words []string, etag *string, err error) {
	response, err := p.store.Get(context.Background(), &state.GetRequest{Key: daprKey})
	if err != nil || response.Data == nil {
		return nil, nil, err
	}
	err = json.Unmarshal(response.Data, &words)
	return words, response.ETag, err
}

func (p dapr) publish(word string) error {
	words, etag, err := p.read()
	if err != nil {
		return err
	}
	return p.store.Set(context.Background(), &state.SetRequest{Key: daprKey, Value: append(words, word), ETag: etag})
}

func (p dapr) words() ([]string, error) {
	words, _, err := p.read()
	return words, err
}
