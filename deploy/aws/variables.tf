variable "name" {
  description = "Prefix of the resources' names."
  type        = string
  default     = "md99"

  validation {
    condition     = can(regex("^[a-z][a-z0-9-]{0,30}$", var.name))
    error_message = "The name has at most 31 lower-case letters, digits and hyphens, and begins with a letter."
  }
}

variable "availability_zone" {
  description = "The zone of all four hosts, in the provider's region."
  type        = string
}

variable "ssh_public_key" {
  description = "The OpenSSH public key for the user admin."
  type        = string
}

variable "ssh_cidrs" {
  description = "IPv4 networks that may reach ssh. No other port is open to the outside."
  type        = set(string)

  validation {
    condition     = length(var.ssh_cidrs) > 0 && alltrue([for cidr in var.ssh_cidrs : can(cidrnetmask(cidr))])
    error_message = "Give at least one IPv4 network, such as 203.0.113.7/32."
  }
}

variable "cidr" {
  description = "The network of the new VPC."
  type        = string
  default     = "10.99.0.0/24"
}

variable "server_type" {
  description = "Instance type of the servers: x86-64, Nitro, and allowed in placement groups."
  type        = string
  default     = "m6in.2xlarge"
}

variable "client_type" {
  description = "Instance type of the client. It sends every write three times, so its network limits the write rate."
  type        = string
  default     = "c6in.4xlarge"
}

variable "placement_strategy" {
  description = "cluster gives the lowest latency; spread puts each host in its own rack."
  type        = string
  default     = "cluster"

  validation {
    condition     = contains(["cluster", "spread"], var.placement_strategy)
    error_message = "The strategy is cluster or spread."
  }
}

variable "disk" {
  description = "Each of a server's five gp3 data disks."
  type = object({
    size_gib         = optional(number, 16)
    iops             = optional(number, 3000)
    throughput_mib_s = optional(number, 125)
  })
  default = {}
}

variable "ami" {
  description = "The image of all hosts. The default is the latest Debian 12."
  type        = string
  default     = null
}
