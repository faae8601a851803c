// Takes a lock with etcd's Go client, prints its ticket, and leaves the lock to its lease.
package main

import (
	"context"
	"errors"
	"fmt"
	"log"
	"os"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/concurrency"
)

// ticket returns the ticket of a locked mutex.
func ticket(ctx context.Context, etcd *clientv3.Client, mutex *concurrency.Mutex) (string, error) {
	reply, err := etcd.Txn(ctx).If(mutex.IsOwner()).Then(clientv3.OpGet(mutex.Key())).Commit()
	if err != nil {
		return "", err
	}
	if !reply.Succeeded {
		return "", errors.New("the lock was lost")
	}
	created := reply.Responses[0].GetResponseRange().Kvs[0].CreateRevision
	return fmt.Sprintf("etcd:%s:%d", mutex.Key(), created), nil
}

func main() {
	endpoint := os.Getenv("ETCDCTL_ENDPOINTS")
	client, err := clientv3.New(clientv3.Config{Endpoints: []string{endpoint}})
	check(err)
	session, err := concurrency.NewSession(client, concurrency.WithTTL(600))
	check(err)
	mutex := concurrency.NewMutex(session, "orders/42")
	check(mutex.Lock(context.Background()))
	text, err := ticket(context.Background(), client, mutex)
	check(err)
	fmt.Println(text)
}

func check(err error) {
	if err != nil {
		log.Fatal(err)
	}
}
