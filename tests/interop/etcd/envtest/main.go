// Starts envtest with the binaries in KUBEBUILDER_ASSETS, creates an object, and reads it back.
package main

import (
	"context"
	"errors"
	"fmt"
	"io"
	"log"
	"net/http"
	"os"
	"strings"
	"time"

	corev1 "k8s.io/api/core/v1"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"sigs.k8s.io/controller-runtime/pkg/client"
	"sigs.k8s.io/controller-runtime/pkg/envtest"
)

const timeout = 3 * time.Minute

func main() {
	if err := run(); err != nil {
		log.Fatal(err)
	}
}

func run() (err error) {
	etcd := &envtest.Etcd{Err: os.Stderr}
	environment := &envtest.Environment{
		ControlPlane:             envtest.ControlPlane{Etcd: etcd},
		ControlPlaneStartTimeout: timeout,
		ControlPlaneStopTimeout:  timeout,
	}
	config, err := environment.Start()
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, environment.Stop()) }()
	if err := expectMokv(etcd.URL.String()); err != nil {
		return err
	}
	api, err := client.New(config, client.Options{})
	if err != nil {
		return err
	}
	ctx, cancel := context.WithTimeout(context.Background(), timeout)
	defer cancel()
	created := &corev1.ConfigMap{
		ObjectMeta: metav1.ObjectMeta{Namespace: "default", Name: "greeting"},
		Data:       map[string]string{"text": "hello"},
	}
	if err := api.Create(ctx, created); err != nil {
		return err
	}
	var found corev1.ConfigMap
	if err := api.Get(ctx, client.ObjectKeyFromObject(created), &found); err != nil {
		return err
	}
	if found.Data["text"] != "hello" || found.ResourceVersion != created.ResourceVersion {
		return fmt.Errorf("created %v, but read %v", created, &found)
	}
	fmt.Printf("envtest on mökv: created and read a ConfigMap at resourceVersion %s\n", found.ResourceVersion)
	return nil
}

// expectMokv fails if the store at url is another program.
func expectMokv(url string) error {
	response, err := http.Get(url + "/metrics")
	if err != nil {
		return err
	}
	defer response.Body.Close()
	metrics, err := io.ReadAll(response.Body)
	if err == nil && !strings.Contains(string(metrics), "mokv_build_info") {
		return fmt.Errorf("%s is not mökv", url)
	}
	return err
}
