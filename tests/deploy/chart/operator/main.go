// Command operator decodes a JSON object from stdin into the Prometheus operator's API types. Like the
// Kubernetes API server in strict mode, it rejects unknown fields, duplicate fields and wrong types.
package main

import (
	"fmt"
	"io"
	"os"

	monitoring "github.com/prometheus-operator/prometheus-operator/pkg/apis/monitoring/v1"
	"k8s.io/apimachinery/pkg/runtime"
	"k8s.io/apimachinery/pkg/runtime/serializer"
)

func main() {
	if err := decode(os.Stdin); err != nil {
		fmt.Fprintln(os.Stderr, err)
		os.Exit(1)
	}
}

func decode(input io.Reader) error {
	object, err := io.ReadAll(input)
	if err != nil {
		return err
	}
	scheme := runtime.NewScheme()
	if err := monitoring.AddToScheme(scheme); err != nil {
		return err
	}
	codecs := serializer.NewCodecFactory(scheme, serializer.EnableStrict)
	_, _, err = codecs.UniversalDeserializer().Decode(object, nil, nil)
	return err
}
