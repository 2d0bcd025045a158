# Four agents on a Kubernetes cluster: kubectl apply -f kubernetes.yaml, after
#   kubectl create secret generic stretto --from-literal=secret=$(openssl rand -hex 32)
# The image has Python, stretto and your script. An agent that dies is started again, and let in; the others go on.
# Let the script save its model in /results. kubectl delete job train keeps that volume; kubectl delete -f does not.
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: train-results
spec:
  accessModes: [ReadWriteMany] # if the default storage class lacks that, name one that has it with storageClassName
  resources:
    requests:
      storage: 20Gi
---
apiVersion: v1
kind: Service
metadata:
  name: train
spec:
  clusterIP: None # each agent has a name of its own: train-0.train, train-1.train, ...
  publishNotReadyAddresses: true
  selector:
    job-name: train
---
apiVersion: batch/v1
kind: Job
metadata:
  name: train
spec:
  completions: 4
  parallelism: 4
  completionMode: Indexed
  backoffLimit: 100 # deaths, of all agents together
  template:
    spec:
      subdomain: train
      restartPolicy: OnFailure
      volumes:
        - name: results
          persistentVolumeClaim:
            claimName: train-results
      containers:
        - name: agent
          image: registry.example.org/train:latest
          command: ["python", "train.py"]
          volumeMounts:
            - name: results
              mountPath: /results
          env:
            - name: RANK
              valueFrom:
                fieldRef:
                  fieldPath: metadata.annotations['batch.kubernetes.io/job-completion-index']
            - name: WORLD_SIZE
              value: "4"
            - name: MASTER_ADDR
              value: train-0.train
            - name: MASTER_PORT
              value: "29400"
            - name: KEY
              valueFrom:
                secretKeyRef:
                  name: stretto
                  key: secret
            - name: JOB
              valueFrom:
                fieldRef:
                  fieldPath: metadata.labels['batch.kubernetes.io/controller-uid']
            - name: STRETTO_SECRET # another one for each job, so that pods of a deleted job never meet those of the next
              value: $(KEY)-$(JOB)
            - name: STRETTO_CHECKPOINT # also tells a pod that restarts late that the others have finished
              value: /results/checkpoints # or s3://bucket/run. The next job resumes from it
          resources:
            requests:
              cpu: "2"
              memory: 4Gi
            limits:
              nvidia.com/gpu: 1 # becomes agent.device; to train on CPUs, remove these two lines
