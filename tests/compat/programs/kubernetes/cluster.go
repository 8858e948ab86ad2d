// Package integration takes the place of etcd's package of that name in Kubernetes' tests. That one contains an etcd;
// this one starts the program at STORE_PROGRAM, anew for each test.
package integration

import (
	"context"
	"fmt"
	"io/ioutil"
	"net"
	"os"
	"os/exec"
	"testing"
	"time"

	"go.etcd.io/etcd/clientv3"
)

type ClusterConfig struct {
	Size                        int
	WatchProgressNotifyInterval time.Duration
}

type ClusterV3 struct {
	folder  string
	process *exec.Cmd
	client  *clientv3.Client
}

func NewClusterV3(t testing.TB, config *ClusterConfig) *ClusterV3 {
	folder, err := ioutil.TempDir("", "storage-test-")
	if err != nil {
		t.Fatal(err)
	}
	client, peer := freeURL(t), freeURL(t)
	words := []string{
		"--name=m1", "--data-dir=" + folder + "/m1", "--initial-cluster=m1=" + peer,
		"--listen-client-urls=" + client, "--advertise-client-urls=" + client,
		"--listen-peer-urls=" + peer, "--initial-advertise-peer-urls=" + peer, "--log-level=error",
	}
	if config.WatchProgressNotifyInterval != 0 {
		words = append(words, fmt.Sprintf("--experimental-watch-progress-notify-interval=%s", config.WatchProgressNotifyInterval))
	}
	process := exec.Command(os.Getenv("STORE_PROGRAM"), words...)
	process.Stdout, process.Stderr = os.Stderr, os.Stderr
	if err := process.Start(); err != nil {
		t.Fatal(err)
	}
	c, err := clientv3.New(clientv3.Config{Endpoints: []string{client}, DialTimeout: 10 * time.Second})
	if err != nil {
		t.Fatal(err)
	}
	cluster := &ClusterV3{folder, process, c}
	ctx, cancel := context.WithTimeout(context.Background(), time.Minute)
	defer cancel()
	for {
		if _, err = c.Get(ctx, "ready"); err == nil {
			return cluster
		}
		if ctx.Err() != nil {
			cluster.Terminate(t)
			t.Fatal(err)
		}
		time.Sleep(20 * time.Millisecond)
	}
}

func (c *ClusterV3) RandClient() *clientv3.Client { return c.client }

func (c *ClusterV3) Client(int) *clientv3.Client { return c.client }

func (c *ClusterV3) Terminate(testing.TB) {
	c.client.Close()
	c.process.Process.Kill()
	c.process.Wait()
	os.RemoveAll(c.folder)
}

func freeURL(t testing.TB) string {
	l, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	defer l.Close()
	return "http://" + l.Addr().String()
}
