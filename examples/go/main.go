// A Go worker that uses only tq's .proto file. It needs protoc:
//
//	go generate && go run . HOST:PORT
//
// It serves the task types `upper` and `double`, and reconnects after a broker restart.
package main

//go:generate sh generate.sh

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"log"
	"os"
	"strconv"
	"sync"
	"time"

	"github.com/google/uuid"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"

	pb "tq-go-worker/taskqueue"
)

const (
	heartbeatInterval = 5 * time.Second
	backOff           = 200 * time.Millisecond
	messageBytesMax   = 32 << 20
)

// run makes one attempt. A slow handler would need its own goroutine.
func run(delivery *pb.Delivery) *pb.Settlement {
	settlement := &pb.Settlement{TaskId: delivery.TaskId, Token: delivery.Token}
	if delivery.TaskType == "upper" {
		settlement.Result = bytes.ToUpper(delivery.Payload)
	} else if number, err := strconv.ParseInt(string(delivery.Payload), 10, 32); err == nil {
		settlement.Result = fmt.Append(nil, 2*number)
	} else {
		settlement.Cause, settlement.Error = pb.Settlement_ERROR, err.Error()
	}
	return settlement
}

type worker struct {
	client     pb.TaskQueueClient
	sessionID  string
	requests   uint64
	unanswered map[uint64]*pb.Settlement // by request id; resent on the next stream
}

// work serves one stream until it breaks. Recv reports the failure of any Send.
func (w *worker) work() error {
	ctx, cancel := context.WithCancel(context.Background())
	defer cancel()
	stream, err := w.client.Work(ctx, grpc.MaxCallRecvMsgSize(messageBytesMax))
	if err != nil {
		return err
	}
	var sending sync.Mutex
	send := func(request *pb.WorkRequest) error {
		sending.Lock()
		defer sending.Unlock()
		return stream.Send(request)
	}
	settle := func(id uint64) {
		send(&pb.WorkRequest{RequestId: id, Settlements: []*pb.Settlement{w.unanswered[id]}})
	}

	register := &pb.Register{
		SessionId: w.sessionID,
		WorkerId:  fmt.Sprint("go-", os.Getpid()),
		TaskTypes: []string{"upper", "double"},
		Capacity:  100,
	}
	for _, held := range w.unanswered {
		register.Holds = append(register.Holds, &pb.Lease{TaskId: held.TaskId, Token: held.Token})
	}
	send(&pb.WorkRequest{Register: register})
	for id := range w.unanswered {
		settle(id)
	}
	go func() {
		for send(&pb.WorkRequest{Heartbeat: &pb.Heartbeat{}}) == nil {
			time.Sleep(heartbeatInterval)
		}
	}()

	for {
		response, err := stream.Recv()
		if err != nil {
			return err
		}
		for _, answer := range response.Answers {
			if failure := answer.Error; failure != nil {
				if failure.Outcome != "rejected" || failure.Code == "LEASE_LOST" {
					return errors.New(failure.Text)
				}
				log.Print("rejected: ", failure.Text)
			}
			delete(w.unanswered, answer.RequestId)
		}
		for _, delivery := range response.Deliveries {
			w.requests++
			w.unanswered[w.requests] = run(delivery)
			settle(w.requests)
		}
	}
}

func main() {
	if len(os.Args) != 2 {
		log.Fatal("usage: worker HOST:PORT")
	}
	connection, err := grpc.NewClient(os.Args[1], grpc.WithTransportCredentials(insecure.NewCredentials()))
	if err != nil {
		log.Fatal(err)
	}
	w := worker{pb.NewTaskQueueClient(connection), uuid.NewString(), 0, map[uint64]*pb.Settlement{}}
	for {
		log.Print("reconnecting: ", w.work())
		time.Sleep(backOff)
	}
}
