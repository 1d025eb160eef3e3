package main

import (
	"context"

	"google.golang.org/grpc"
	"google.golang.org/protobuf/encoding/protowire"
)

const (
	getMethod     = "/api.KV/Get"
	setMethod     = "/api.KV/Set"
	deleteMethod  = "/api.KV/Delete"
	listMethod    = "/api.KV/List"
	serversMethod = "/api.KV/GetServers"
)

// The numbers of the fields. They are a contract, so they do not come from proto/kv.proto.
const (
	keyField      = 1
	valueField    = 2
	okField       = 1
	serversField  = 1
	rpcAddrField  = 2
	isLeaderField = 3
)

// message has the values of each field by its number. A number keeps its encoding as a varint.
type message map[protowire.Number][]string

func (m message) text(field protowire.Number) string {
	if len(m[field]) == 0 {
		return ""
	}
	return m[field][0]
}

func (m message) isTrue(field protowire.Number) bool { return m.text(field) == "\x01" }

// codec encodes a message without generated code. All fields of a request are strings or bytes.
type codec struct{}

func (codec) Name() string { return "proto" }

func (codec) Marshal(value any) ([]byte, error) {
	var encoded []byte
	for field, values := range value.(message) {
		encoded = protowire.AppendTag(encoded, field, protowire.BytesType)
		encoded = protowire.AppendString(encoded, values[0])
	}
	return encoded, nil
}

func (codec) Unmarshal(encoded []byte, value any) error {
	decoded := value.(message)
	for len(encoded) > 0 {
		field, kind, length := protowire.ConsumeField(encoded)
		if length < 0 {
			return protowire.ParseError(length)
		}

		content := encoded[protowire.SizeTag(field):length]
		if kind == protowire.BytesType {
			content, _ = protowire.ConsumeBytes(content)
		}
		decoded[field] = append(decoded[field], string(content))
		encoded = encoded[length:]
	}
	return nil
}

type server struct {
	addr     string
	isLeader bool
}

func getServers(ctx context.Context, connection *grpc.ClientConn) ([]server, error) {
	response := message{}
	if err := connection.Invoke(ctx, serversMethod, message{}, response); err != nil {
		return nil, err
	}

	var servers []server
	for _, encoded := range response[serversField] {
		fields := message{}
		if err := (codec{}).Unmarshal([]byte(encoded), fields); err != nil {
			return nil, err
		}
		servers = append(servers, server{fields.text(rpcAddrField), fields.isTrue(isLeaderField)})
	}
	return servers, nil
}
