<?xml version="1.0" encoding="utf-8"?>
<service>
  <short>md99 shares</short>
  <description>NFS for the clients of md99's shares. A share without a floating address has a port from the range.</description>
  <port protocol="tcp" port="2049"/>
  <port protocol="tcp" port="20490-21513"/>
</service>
