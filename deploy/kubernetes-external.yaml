# Addresses for clients outside Kubernetes: one load balancer for each broker of kubernetes.yaml.
# Enable the external listeners there, point ringlog-N.example.org at each load balancer, and add
# those names to the certificate.
apiVersion: v1
kind: Service
metadata:
  name: ringlog-1-external
spec:
  type: LoadBalancer
  loadBalancerSourceRanges: [192.0.2.0/24] # replace with your clients' networks
  # A broker that is not ready can still lead partitions.
  publishNotReadyAddresses: true
  selector: {statefulset.kubernetes.io/pod-name: ringlog-1}
  ports:
    - {name: clients, port: 6555}
    - {name: kafka, port: 9093}
---
apiVersion: v1
kind: Service
metadata:
  name: ringlog-2-external
spec:
  type: LoadBalancer
  loadBalancerSourceRanges: [192.0.2.0/24] # replace with your clients' networks
  # A broker that is not ready can still lead partitions.
  publishNotReadyAddresses: true
  selector: {statefulset.kubernetes.io/pod-name: ringlog-2}
  ports:
    - {name: clients, port: 6555}
    - {name: kafka, port: 9093}
---
apiVersion: v1
kind: Service
metadata:
  name: ringlog-3-external
spec:
  type: LoadBalancer
  loadBalancerSourceRanges: [192.0.2.0/24] # replace with your clients' networks
  # A broker that is not ready can still lead partitions.
  publishNotReadyAddresses: true
  selector: {statefulset.kubernetes.io/pod-name: ringlog-3}
  ports:
    - {name: clients, port: 6555}
    - {name: kafka, port: 9093}
